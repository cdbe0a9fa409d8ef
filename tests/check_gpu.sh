#!/bin/sh
# Runs the device tests on a CUDA GPU, and then the benchmark. `make check-gpu` calls it, with the build's paths in the environment.
# PYTHON must have a PyTorch for CUDA, 2.9 or later, and pytest: the tests' own environment has PyTorch for the CPU only.
set -eu
cd "$(dirname "$0")/.."

lacks=$("$PYTHON" - <<'END'
import importlib.util

missing = [name for name in ("torch", "pytest", "numpy", "safetensors") if importlib.util.find_spec(name) is None]
if missing:
    print(f"it lacks {', '.join(missing)}")
else:
    import torch

    if not torch.cuda.is_available():
        print(f"its PyTorch {torch.__version__} finds no GPU")
    elif torch.__version__ < (2, 9):
        print(f"its PyTorch {torch.__version__} is older than 2.9")
END
)
if [ -n "$lacks" ]; then
	echo "check-gpu: nothing was tested or measured with $PYTHON: $lacks."
	echo "On a host with a GPU run: make check-gpu PYTHON=/path/to/the/python/you/train/with"
	exit 0
fi

mkdir -p build/bench
verdict=passed
EMAD_TEST_DEVICE=cuda "$PYTHON" -m pytest -q tests/python/device || verdict=FAILED
# Not in a pipe, which would hide its exit status.
echo "check-gpu: measuring, which takes about three minutes"
"$PYTHON" tests/bench/measure_gpu.py --device cuda >build/bench/gpu.md || verdict="$verdict; the benchmark FAILED"
printf '\nDevice tests: %s\n' "$verdict" >>build/bench/gpu.md
printf '\nPlease paste this into your report. It is also in build/bench/gpu.md.\n\n'
cat build/bench/gpu.md
[ "$verdict" = passed ]
