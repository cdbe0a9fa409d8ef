#!/bin/sh
# Runs the device tests on PyTorch's CUDA backend. tests/tests.mk calls it, with the build's paths in the environment.
#
#   tests/check_gpu.sh emulated   `make check-cuda`: on tests/python/emulated_cuda, with the PYTHON of `tests/setup.sh cuda`
#   tests/check_gpu.sh            `make check-gpu`: on real GPUs, and then the benchmark. PYTHON must have a PyTorch for CUDA, 2.9 or
#                                 later, pytest and timm. Tests and trainings of frameworks that it lacks are skipped.
set -eu
cd "$(dirname "$0")/.."

device_tests() { # KIND
	export EMAD_TEST_DEVICE="$1"
	# The frameworks take long to start, so their tests run beside the others.
	"$PYTHON" -m pytest -q -rfE -p no:cacheprovider tests/python/integrations/test_device_callbacks.py >build/device-callbacks.log 2>&1 &
	status=0
	"$PYTHON" -m pytest -q -rfE -p no:cacheprovider tests/python/device || status=1
	wait $! || [ $? -eq 5 ] || status=1 # 5: there are no frameworks
	cat build/device-callbacks.log
	return $status
}

if [ "${1-}" = emulated ]; then
	LD_PRELOAD=$(cd tests/python && "$PYTHON" -m emulated_cuda)
	export LD_PRELOAD
	device_tests emulated
	exit
fi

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
device_tests cuda || verdict=FAILED
# Not in a pipe, which would hide its exit status.
echo "check-gpu: measuring, which takes about ten minutes"
"$PYTHON" tests/bench/measure_gpu.py --write >build/bench/gpu.md || verdict="$verdict; the benchmark FAILED"
printf '\nDevice tests: %s\n' "$verdict" >>build/bench/gpu.md
printf '\nPlease paste this into your report. It is also in build/bench/gpu.md, and the tables in tests/bench/RESULTS.md.\n\n'
cat build/bench/gpu.md
[ "$verdict" = passed ]
