#!/usr/bin/env bash
#
# Makes a Debian or Ubuntu machine ready, installing only what is missing, so that running it again costs a moment.
#
#   tests/setup.sh build ...    Debian packages by purpose: build, check, lint, lint-c, web, browser, network, mounts, fuzz, systemd,
#                               wheel, python-debian, python-demo, bench, deb, distributions, cluster, aarch64, gvisor
#   tests/setup.sh list PURPOSE prints their names instead
#   tests/setup.sh python       an interpreter with PyTorch for tests and bench; prints its path
#   tests/setup.sh demo         all that the demo needs, with any PyTorch that is there; prints the interpreter's path
#   tests/setup.sh frameworks   the same with the frameworks that people train with, for `make check-integrations`
#   tests/setup.sh stacks       an interpreter with earlier releases of torchtitan and megatron-core, for `make check-stacks`
#   tests/setup.sh coverage     the tests' interpreter with gcovr, and with coverage.py in every process, for `make coverage`
#   tests/setup.sh newest       an interpreter with the newest torchtitan and megatron-core, for `make check-newest`
#   tests/setup.sh originals    the same with today's releases of the libraries that emad follows, for `make check-originals`
#   tests/setup.sh cuda         an interpreter with PyTorch's CUDA build, for `make check-cuda`; prints its path
#   tests/setup.sh torch 2.6    an interpreter with an older PyTorch from conda-forge, for `make check-versions`
#   tests/setup.sh gcc 11       that gcc, or the `newest`, with the libraries from conda-forge; prints their directory
#   tests/setup.sh transformers 4.57    an interpreter with an older transformers, and the PEFT and TRL of its time
#
# Packages are installed by root alone; anybody else is shown the command. The tests' interpreter is PYTHON if that is set,
# else the one that .python-version names, in .venv, where pip can get PyTorch, else Debian's own. Everything but the path goes to
# the standard error stream.
set -euo pipefail
cd "$(dirname "$0")/.."

# PyTorch is always asked for by its version, so that everybody tests with the same.
requirements=(torch==2.16.0 safetensors numpy scikit-learn pytest matplotlib)

# Checkers of Python, each of one version, so that everybody hears the same.
checkers=(ruff==0.17.9 mypy==2.5.0)

# Other libraries' averages, which tests compare with, a parser of metrics, and parallel pytest; without them those tests are skipped.
# Their own requirements are left out: torch is there, and the tests take from timm the one file that needs nothing else.
peers=(torch-ema==0.3 ema-pytorch==0.8.3 timm==1.1.0 prometheus-client pytest-xdist==3.9.0 execnet==2.1.2)

# Frameworks that the package has callbacks for, a harness that evaluates exported averages, and a logger. They have an environment of
# their own, upon that of the interpreter.
frameworks=(lightning==2.6.6 transformers==5.27.1 accelerate==1.16.0 peft==0.22.0 trl==1.21.1 lm-eval==0.4.13 tensorboard==2.22.0)
# A receiver of published averages, and of its requirements those that it needs for that.
receiver=modelexpress==0.7.0
receiver_needs=(grpcio 'protobuf<7' zstandard)
# DeepSpeed imports torch while it is installed. Of its requirements the tests need these.
sharder=deepspeed==0.20.4
sharder_needs=(einops hjson msgpack ninja psutil py-cpuinfo pydantic setuptools tqdm wheel)
# Libraries whose averages the tests compare with. What else they require is there, or has no part in that.
originals=(diffusers==0.44.0 mmengine==0.10.7 addict==2.4.0 platformdirs==4.16.0 termcolor==3.4.0 yapf==0.43.0)
# JAX for its example, an optimizer that moves the weights before a validation, and what an export to ONNX needs.
others=(jax==0.12.2 jaxlib==0.12.2 ml_dtypes==0.7.0 opt_einsum==3.4.0 schedulefree==1.4.1 onnx==1.24.0 onnx_ir==1.2.0 onnxscript==0.7.2)
# A Trainer that saves in its own way, layers that merge weights in eval(), and what LightningCLI needs: it fails with jsonargparse 5.
others+=(sentence-transformers==6.4.0 loralib==0.1.2 jsonargparse==4.55.0 docstring_parser==0.18.0 typeshed_client==2.16.0)
# Libraries whose own tests run on emad's classes, too. Those tests are in their sources alone; PyTorch's sources are Debian 13's.
# All of it has a folder to itself, because Transformers uses torchvision and the quantizers where it finds them.
tested=(timm==1.1.0 pytorch-ignite==0.5.5 ema-pytorch==0.8.3)
tested_needs=(torchvision==0.29.2 expecttest==0.3.0 torchao==0.18.0 bitsandbytes==0.51.0)
# Ultralytics is there too, because it needs torchvision.
tested_needs+=(ultralytics==8.4.277 opencv-python-headless==5.1.0.95 polars==2.2.0 polars-runtime-32==2.2.0)
pytorch_source=pytorch_2.6.0+dfsg.orig.tar.xz
pytorch_source_sha256=099a9601bc40d67656e75735c44abedb0fbe92d08817852ab7472eebb7e6ddff
frameworks_venv=build/frameworks
# The stacks of large jobs require a PyTorch for CUDA, so they are installed alone, and then what they need on a CPU.
stacks=(torchtitan==0.3.0 megatron-core==0.16.1)
stacks_need=(torchdata==0.11.0 datasets==5.2.0 tokenizers==1.0.1 tyro==1.0.17 tensorboard==2.22.0 einops==0.8.2
	spmd_types==0.2.3 torch_checkpointing==0.1.1 psutil==7.2.2)
stacks_torch=2.13 # That Megatron calls torch.jit.script, which the PyTorch of the other tests lacks.
stacks_venv=build/stacks
coverage_tools=(coverage==7.19.0 gcovr==8.9)
coverage_venv=build/coverage/python
# torchtitan pins a release of renderers that excludes later Pythons.
newest_python=3.13
newest=("${requirements[0]}" safetensors numpy scikit-learn pytest pyyaml tokenizers==0.23.3 datasets==5.3.0 tensorboard==2.22.0)
# What the stacks import on a CPU, and what is installed without its requirements, most of which are for GPUs.
# torchtitan 0.5 needs attn-gym 0.0.21, which pip does not find.
newest+=(tyro==1.0.17 typeguard==4.8.0 einops==0.8.2 grain==0.2.18 renderers==0.1.12 attn-gym==0.0.17 httpx pillow psutil)
newest_alone=(torchtitan==0.4.0 megatron-core==0.21.0 spmd_types==0.3.1 torch_checkpointing==0.1.1 torch_remat==0.2.2)
# Libraries whose numbers emad promises, without versions, and what they import. The second list has requirements for screens and GPUs.
followed=(torch torchvision lightning timm torch-ema ema-pytorch diffusers)
followed+=(opencv-python-headless polars matplotlib cloudpickle addict platformdirs rich termcolor yapf)
followed_alone=(ultralytics mmengine torchtitan)
# The emulated CUDA runtime is compiled with the headers in NVIDIA's wheels. PyTorch's requirements lack one of these wheels.
cuda_requirements=("${requirements[0]}" nvidia-cuda-crt==13.2.86 safetensors numpy pytest "${frameworks[@]:0:4}" "${sharder_needs[@]}"
	pillow requests)
# What the GPU benchmark's trainings import besides. It has a folder to itself, as `tested` has.
cuda_bench=(ultralytics==8.4.277 "${tested_needs[0]}" opencv-python-headless==5.1.0.95)
cuda_venv=build/cuda/python
# The oldest releases that the package supports, as client/python/pyproject.toml names them.
python_min=3.12
torch_min=2.6
oldest_frameworks=(lightning==2.5.0.post0 pytorch-lightning==2.5.0.post0 transformers==4.47.1 accelerate==1.1.1 'setuptools<80')
declare -A older_hugging_face=(
	[4.47]='transformers==4.47.1 tokenizers==0.21.0 accelerate==1.1.1 peft==0.13.2 trl==0.12.1'
	[4.57]='transformers==4.57.6 tokenizers==0.22.1 accelerate==1.11.0 peft==0.18.0 trl==0.25.1'
)
older_hugging_face_needs='huggingface_hub==0.36.0 datasets==4.4.1 httpx==0.28.1 httpcore==1.0.9'

without_root='micromamba create -f client/python/environment.yml && micromamba activate emad'

debian_python=/usr/bin/python3
debian_python_packages=(python3 python3-torch python3-numpy python3-sklearn python3-pytest python3-matplotlib)
debian_python_mark=build/python-debian
demo_venv=build/demo/python
demo_from_conda=("python >=$python_min" "pytorch >=$torch_min cpu_generic*" scikit-learn matplotlib-base)
# Not every system has these packages. Their tests are then skipped, and an older clang brings its runtime itself.
optional=' chromium prometheus wrk libclang-rt-dev runsc '
has_lists=no

say() {
	printf 'setup: %s\n' "$*" >&2
}

die() {
	say "$*"
	exit 1
}

# The packages of a purpose. The libraries are those that the Makefile names.
packages() {
	case $1 in
	build) echo gcc libc6-dev make pkg-config libnng-dev; sed -n '/^libraries/,/[^\\]$/p' Makefile | grep -o '=[a-z0-9-]\+' | tr -d '=' ;;
	check) echo python3 python3-venv python3-yaml check g++ cmake strace libfaketime util-linux e2fsprogs ;;
	web) echo prometheus wrk curl jq ;;
	browser) echo chromium ;;
	bench) echo wrk ;;
	cluster) echo xz-utils qemu-system-x86 python3-numpy iproute2 kmod cpio e2fsprogs util-linux ;;
	mounts) echo bindfs btrfs-progs ;;
	network) echo iproute2 nftables openssl ;;
	gvisor) echo runsc ;;
	lint) echo python3 python3-pyflakes shellcheck cppcheck git mandoc ;;
	lint-c) echo clang-format clang-tidy ;;
	fuzz) echo clang libclang-rt-dev llvm ;;
	systemd) echo python3 systemd libpam-systemd dbus polkitd procps util-linux passwd ;;
	wheel) echo python3 python3-venv ;;
	python-debian) echo "${debian_python_packages[@]}" ;;
	python-demo) echo python3 python3-torch python3-sklearn python3-matplotlib ;;
	deb)
		echo build-essential debhelper dh-python fakeroot lintian
		# Where units go is in a package of its own since Debian 13.
		apt-cache show systemd-dev >/dev/null 2>&1 && echo systemd-dev || echo systemd
		;;
	distributions) echo mmdebstrap ;;
	aarch64) echo gcc-aarch64-linux-gnu libc6-dev-arm64-cross mmdebstrap qemu-user ;;
	*) die "unknown purpose '$1': the head of this file lists them" ;;
	esac
}

# Prints those of the named packages that are not installed.
missing() {
	local installed package
	installed=$(dpkg-query -W -f='${db:Status-Status} ${Package}\n' "$@" 2>/dev/null | sed -n 's/^installed //p') || true
	for package; do
		case $'\n'$installed$'\n' in
		*$'\n'"$package"$'\n'*) ;;
		*) echo "$package" ;;
		esac
	done
}

is_debian() {
	command -v dpkg-query apt-get >/dev/null 2>&1
}

# Only root can update apt's lists, which a container image lacks altogether.
update_lists() {
	[ $has_lists = no ] && is_debian && [ "$(id -u)" -eq 0 ] || return 0
	has_lists=yes
	apt-get -q update >/dev/null 2>&1 </dev/null || say "apt-get update failed; going on with the lists at hand"
}

# Whether apt has the program itself, and not just a package that installs a snap.
apt_has() { # PACKAGE [OLDEST_VERSION]
	local version
	update_lists
	version=$(LC_ALL=C apt-cache policy "$1" 2>/dev/null | sed -n 's/^ *Candidate: //p') || return 1
	[[ $version == [0-9]* && $version != *snap* ]] && dpkg --compare-versions "$version" ge "${2:-0}"
}

# Whether everything that a build needs is found, wherever it is from: an environment of conda, another distribution.
can_build() {
	local status=0
	make -q all >/dev/null 2>&1 || status=$?
	[ $status -le 1 ]
}

# Prints how much apt-get would install, and about how long that takes. Without locks anybody may ask.
amount() {
	local plan download disk minutes=1
	plan=$(LC_ALL=C apt-get --assume-no -o Debug::NoLocking=1 --no-install-recommends install "$@" 2>/dev/null) || true
	download=$(sed -n 's|^Need to get \(.*B\).* of archives.*|\1|p' <<<"$plan")
	disk=$(sed -n 's/^After this operation, \(.*B\) of additional.*/\1/p' <<<"$plan")
	[[ ! $disk =~ ^([0-9]+)\ MB ]] || minutes=$((1 + BASH_REMATCH[1] / 500))
	echo "${download:-nothing} to download, ${disk:-nothing} on the disk, about $minutes min"
}

# Elsewhere than on Debian nothing is installed. What a build lacks there, conda-forge has.
check_other_system() { # PURPOSE...
	[[ ! " $* " =~ \ (deb|distributions)\  ]] || die "this needs a Debian system"
	if command -v python3 >/dev/null && { [[ " $* " != *' build '* ]] || can_build; }; then
		return
	fi
	say "this system lacks what a build needs. conda-forge has all of it, for any Linux and without root"
	die "run: $without_root"
}

# Makes sure of the packages of some purposes, all at once.
ensure() {
	local purpose package named wanted=() absent=() log
	if ! is_debian; then
		check_other_system "$@"
		return
	fi
	for purpose; do
		[ "$purpose" != build ] || [ "$(id -u)" -eq 0 ] || ! can_build || continue
		read -ra named <<<"$(packages "$purpose" | tr '\n' ' ')"
		wanted+=("${named[@]}")
	done
	for package in $(missing "${wanted[@]}" | sort -u); do
		if [[ $optional != *" $package "* ]] || apt_has "$package"; then
			absent+=("$package")
		else
			say "apt has no $package, or only a snap of it: tests that need it are skipped"
		fi
	done
	[ ${#absent[@]} -gt 0 ] || return 0
	if [ "$(id -u)" -ne 0 ]; then
		say "packages are missing: $(amount "${absent[@]}")"
		die "run: sudo apt-get install -y ${absent[*]}"
	fi
	log=$(mktemp)
	export DEBIAN_FRONTEND=noninteractive
	update_lists
	say "installing Debian packages: $(amount "${absent[@]}"): ${absent[*]}"
	if ! apt-get -q -y --no-install-recommends -o DPkg::Lock::Timeout=300 install "${absent[@]}" \
		>>"$log" 2>&1 </dev/null; then
		# dpkg says above that line what was wrong; failed downloads have a line each.
		if grep -q '^E: Sub-process' "$log"; then tail -n 20 "$log"; else grep '^E: ' "$log" | tail -n 3; fi >&2
		rm -f "$log"
		say "the packages could not be installed. When that is mended, do the same again, or"
		die "run: apt-get update && apt-get install -y ${absent[*]}"
	fi
	rm -f "$log"
}

# Prints those of the named modules that an interpreter lacks, without the seconds that importing them would take.
# PyTorch counts as missing if it or the interpreter is too old.
modules_missing() {
	"$1" - "${@:2}" <<-END
		import importlib.metadata, importlib.util, sys
		torch = next(iter(importlib.metadata.distributions(name="torch")), None)
		is_old = torch and tuple(map(int, torch.version.split(".")[:2])) < (${torch_min/./, })
		too_old = ["torch"] if is_old or sys.version_info < (${python_min/./, }) else []
		print(*[name for name in sys.argv[1:] if name in too_old or importlib.util.find_spec(name) is None])
	END
}

venv_wanted() {
	echo "$(cat .python-version) ${requirements[*]} ${checkers[*]} ${peers[*]}"
}

# The stamp is written last and holds what was asked for: a half-made or outdated environment is made anew.
venv_is_complete() {
	[ -x .venv/bin/python ] && [ "$(cat .venv/complete 2>/dev/null)" = "$(venv_wanted)" ]
}

# Makes an empty environment of that Python. Distributions lag behind it, so conda-forge's is taken unless the machine has one.
environment_create() { # FOLDER VERSION
	local python
	# Tests run it as other users too, who cannot follow a link through this user's home.
	python=$("python$2" -c 'import os, sys; print(os.path.realpath(sys.executable))' 2>/dev/null) || python=false
	"$python" -m venv --clear "$1" >/dev/null 2>&1 || conda_create "$1" "python $2.*" pip
}

# Answers within seconds whether PyPI, or whatever pip is configured to use, hands out packages.
pypi_is_reachable() {
	local folder status=0
	folder=$(mktemp -d)
	timeout 20 .venv/bin/python -m pip -q download --no-deps --no-cache-dir --timeout 5 --retries 0 -d "$folder" pytest \
		>/dev/null 2>&1 </dev/null || status=1
	rm -rf "$folder"
	return $status
}

# Compiles the installed modules on all processors. pip would use one, and is told not to compile. Left out are large folders of which
# little or nothing is imported: the packages' own tests, and the hundreds of models of Transformers and Diffusers.
compile_modules() {
	local unused='/site-packages/(.*/tests?/|transformers/models/(?!auto/)|diffusers/pipelines/.*/)'
	"$1" -m compileall -qq -j 0 -x "$unused" "$("$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')" >&2 || true
}

venv_create() {
	local log
	rm -rf .venv
	environment_create .venv "$(cat .python-version)" || return 1
	if ! pypi_is_reachable; then
		say "PyPI cannot be reached"
		return 1
	fi
	say "installing ${requirements[*]} ${checkers[*]} into .venv: up to 3 GB to download, 6 GB on the disk, some minutes"
	log=$(mktemp)
	if ! .venv/bin/python -m pip install --no-compile --timeout 15 --retries 2 "${requirements[@]}" "${checkers[@]}" \
		>"$log" 2>&1 </dev/null; then
		tail -n 5 "$log" >&2
		rm -f "$log"
		return 1
	fi
	rm -f "$log"
	compile_modules .venv/bin/python
	.venv/bin/python -m pip -q install --no-deps --timeout 15 --retries 2 "${peers[@]}" >/dev/null 2>&1 </dev/null ||
		say "going on without ${peers[*]}"
	venv_wanted >.venv/complete
}

check_named_python() {
	[ -z "${PYTHON:-}" ] || command -v "$PYTHON" >/dev/null || die "PYTHON=$PYTHON is not a program"
}

python() {
	local absent
	check_named_python
	if [ -n "${PYTHON:-}" ]; then
		absent=$(modules_missing "$PYTHON" torch numpy sklearn pytest)
		[ -z "$absent" ] || die "PYTHON=$PYTHON lacks $absent: install them, or leave PYTHON unset"
		echo "$PYTHON"
		return
	fi
	if ! venv_is_complete; then
		if [ ! -e "$debian_python_mark" ] || [ -n "$(missing "${debian_python_packages[@]}")" ]; then
			ensure wheel
			if ! venv_create; then
				rm -rf .venv
				apt_has python3-torch $torch_min || die "the tests need ${requirements[*]}: install them, and name their interpreter by PYTHON="
				say "taking Debian's Python packages instead ('make clean' forgets this choice)"
				ensure python-debian
				mkdir -p "${debian_python_mark%/*}"
				touch "$debian_python_mark"
			fi
		fi
	fi
	if venv_is_complete; then
		echo "$PWD/.venv/bin/python"
	else
		echo "$debian_python"
	fi
}

# Makes an environment that has what an interpreter has, and room for more.
venv_upon() { # PYTHON FOLDER
	local site
	rm -rf "$2"
	"$1" -m venv "$2" >&2 || return 1
	site=$("$2/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
	"$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))' >"$site/base.pth"
}

frameworks_create() {
	local base=$1 torch log install=("$frameworks_venv/bin/python" -m pip install --no-compile --timeout 15 --retries 2)
	venv_upon "$base" "$frameworks_venv" || return 1
	torch=$("$base" -c 'import importlib.metadata; print(importlib.metadata.version("torch"))') || return 1
	say "installing ${frameworks[*]} into $frameworks_venv (a minute)"
	log=$(mktemp)
	if ! { "${install[@]}" "torch==$torch" "${frameworks[@]}" "${receiver_needs[@]}" &&
		"${install[@]}" --no-deps "$receiver" "${originals[@]}" "${others[@]}"; } >"$log" 2>&1 </dev/null; then
		tail -n 5 "$log" >&2
		rm -f "$log"
		return 1
	fi
	if ! { "${install[@]}" "${sharder_needs[@]}" && "${install[@]}" --no-deps --no-build-isolation "$sharder"; } \
		>"$log" 2>&1 </dev/null; then
		tail -n 5 "$log" >&2
		say "going on without $sharder"
	fi
	if ! tested_fetch "$frameworks_venv/bin/python" "$frameworks_venv/tested" >"$log" 2>&1 </dev/null; then
		tail -n 5 "$log" >&2
		say "going on without some of the tests that come with PyTorch, ${tested[*]}"
	fi
	rm -f "$log"
	compile_modules "$frameworks_venv/bin/python"
	frameworks_wanted "$base" >"$frameworks_venv/complete"
}

# Gets the sources of libraries that have tests of their own averages, and what those import.
tested_fetch() { # PYTHON FOLDER
	local names archive status=0
	names=$(printf '%s,' "${tested[@]%%=*}")
	# Ignite's metadata exclude Python 3.15, but what its test of the EMA imports runs there.
	"$1" -m pip install --no-compile --no-deps --target "$2" "${tested_needs[@]}" &&
		"$1" -m pip download --no-deps --ignore-requires-python --no-binary "${names%,}" -d "$2" "${tested[@]}" || status=1
	/usr/lib/apt/apt-helper download-file "${MIRROR:-http://deb.debian.org/debian}/pool/main/p/pytorch/$pytorch_source" \
		"$2/$pytorch_source" "SHA256:$pytorch_source_sha256" &&
		tar -xf "$2/$pytorch_source" -C "$2" --wildcards '*/test/optim' || status=1
	for archive in "$2"/*.tar.gz; do
		tar -xf "$archive" -C "$2" || status=1
	done
	rm -f "$2"/*.tar.*
	return $status
}

frameworks_wanted() { # PYTHON
	echo "$1 ${frameworks[*]} $receiver $sharder ${originals[*]} ${others[*]} ${tested[*]} ${tested_needs[*]}"
}

# Without the frameworks their tests are skipped.
frameworks() {
	local base
	base=$(python)
	if [ "$(cat "$frameworks_venv/complete" 2>/dev/null)" != "$(frameworks_wanted "$base")" ] && ! frameworks_create "$base"; then
		say "going on without ${frameworks[*]}"
		echo "$base"
		return
	fi
	echo "$PWD/$frameworks_venv/bin/python"
}

stacks() {
	local base wanted install=("$stacks_venv/bin/python" -m pip -q install --no-compile)
	base=$(older_torch $stacks_torch)
	wanted="$base ${stacks[*]} ${stacks_need[*]}"
	if [ "$(cat "$stacks_venv/complete" 2>/dev/null)" != "$wanted" ]; then
		say "installing ${stacks[*]} into $stacks_venv (a minute)"
		venv_upon "$base" "$stacks_venv"
		"${install[@]}" "torch==$stacks_torch.*" "${stacks_need[@]}" >&2 </dev/null
		"${install[@]}" --no-deps "${stacks[@]}" >&2 </dev/null
		echo "$wanted" >"$stacks_venv/complete"
	fi
	echo "$PWD/$stacks_venv/bin/python"
}

coverage() {
	local base wanted
	base=$(python)
	wanted="$PWD $base ${coverage_tools[*]}"
	if [ "$(cat "$coverage_venv/complete" 2>/dev/null)" != "$wanted" ]; then
		say "installing ${coverage_tools[*]} into $coverage_venv"
		venv_upon "$base" "$coverage_venv"
		"$coverage_venv/bin/python" -m pip -q install "${coverage_tools[@]}" >&2 </dev/null
		# Some tests start Python without any of their variables, so the interpreter sets those of coverage.py itself.
		echo "import os, coverage; os.environ.update(COVERAGE_ROOT='$PWD'," \
			"COVERAGE_PROCESS_START='$PWD/tests/coverage/coverage.ini'); coverage.process_startup()" \
			>"$(echo "$coverage_venv"/lib/*/site-packages)/measure.pth"
		echo "$wanted" >"$coverage_venv/complete"
	fi
	echo "$PWD/$coverage_venv/bin/python"
}

cuda() {
	local alone=("$sharder" "${peers[@]}" "${originals[0]}") install=("$cuda_venv/bin/python" -m pip -q install --no-compile)
	if [ "$(cat "$cuda_venv/complete" 2>/dev/null)" != "${cuda_requirements[*]} ${alone[*]} ${cuda_bench[*]}" ]; then
		say "installing ${cuda_requirements[0]} for CUDA and the frameworks into $cuda_venv: 3 GB to download, 6 GB on the disk, some minutes"
		environment_create $cuda_venv "$(cat .python-version)"
		"${install[@]}" "${cuda_requirements[@]}" >&2 </dev/null
		"${install[@]}" --no-deps --no-build-isolation "${alone[@]}" >&2 </dev/null
		"${install[@]}" --no-deps --target "$cuda_venv/bench" "${cuda_bench[@]}" >&2 </dev/null
		echo "${cuda_requirements[*]} ${alone[*]} ${cuda_bench[*]}" >"$cuda_venv/complete"
	fi
	echo "$PWD/$cuda_venv/bin/python"
}

conda_create() { # FOLDER PACKAGE...
	local tools=build/conda-tools
	rm -rf "$1"
	ensure wheel
	python3 -m venv $tools
	$tools/bin/python -m pip -q install "$(grep -o 'py-rattler==[0-9.]*' client/python/wheel.sh)" >&2
	$tools/bin/python - "$PWD/$1" "${@:2}" <<-'END'
		import asyncio, os, rattler, sys
		async def fill(folder, *packages):
		    records = await rattler.solve(["conda-forge"], packages, virtual_packages=rattler.VirtualPackage.detect())
		    await rattler.install(records, folder, show_progress=False)
		asyncio.run(fill(*sys.argv[1:]))
		os._exit(0)  # rattler's threads may abort an interpreter that ends in the ordinary way
	END
}

newest() {
	local folder=build/newest wanted="$newest_python ${newest[*]} ${newest_alone[*]}"
	if [ "$(cat "$folder/complete" 2>/dev/null)" != "$wanted" ]; then
		say "installing ${newest[0]} and the stacks into $folder: 3 GB to download, 7 GB on the disk, some minutes"
		environment_create "$folder" "$newest_python"
		"$folder/bin/python" -m pip -q install --no-compile "${newest[@]}" >&2 </dev/null
		"$folder/bin/python" -m pip -q install --no-compile --no-deps "${newest_alone[@]}" >&2 </dev/null
		echo "$wanted" >"$folder/complete"
	fi
	echo "$PWD/$folder/bin/python"
}

originals() {
	local folder=build/originals base
	base=$(newest)
	venv_upon "$base" "$folder"
	"$folder/bin/python" -m pip -q install --no-compile --upgrade "${followed[@]}" >&2 </dev/null
	"$folder/bin/python" -m pip -q install --no-compile --upgrade --no-deps "${followed_alone[@]}" >&2 </dev/null
	# The tests would skip a library that cannot be imported.
	YOLO_OFFLINE=1 YOLO_CONFIG_DIR=$folder "$folder/bin/python" -c 'import diffusers.training_utils, ema_pytorch, lightning, mmengine.model
import timm, torch_ema, torchtitan.components.optim, ultralytics' >&2
	echo "$PWD/$folder/bin/python"
}

# conda-forge has builds for the CPU alone, which are a tenth of PyPI's in size.
older_torch() { # VERSION
	local folder=build/torch-$1 wanted=("$python_min" "${peers[@]}")
	[ "$1" != $torch_min ] || wanted+=("${oldest_frameworks[@]}")
	if [ "$(cat "$folder/complete" 2>/dev/null)" != "${wanted[*]}" ]; then
		say "installing PyTorch $1 from conda-forge into $folder (a minute)"
		conda_create "$folder" "pytorch $1.* cpu_generic*" "python $python_min.*" pip 'numpy <2' safetensors scikit-learn pytest
		"$folder/bin/python" -m pip -q install --no-compile --no-deps "${peers[@]}" >&2
		[ "$1" != $torch_min ] || "$folder/bin/python" -m pip -q install --no-compile "torch==$1.*" "${oldest_frameworks[@]}" >&2
		echo "${wanted[*]}" >"$folder/complete"
	fi
	echo "$PWD/$folder/bin/python"
}

# The headers are those of glibc 2.34, as on RHEL 9. Ubuntu 22.04 has 2.35, gcc 11, and these older libraries.
other_gcc() { # VERSION
	local folder=build/gcc-$1 wanted
	mapfile -t wanted < <(sed -n 's/^  - //p' client/python/environment.yml | grep -Ev '^(python|pip|make|c-compiler)')
	wanted+=("gcc$([ "$1" = newest ] || echo " $1.*")" "sysroot_linux-$(uname -m | sed 's/x86_//') 2.34.*")
	[ "$1" != 11 ] || wanted+=('msgpack-c 3.3.*' 'libuv 1.43.*')
	if [ "$(cat "$folder/complete" 2>/dev/null)" != "${wanted[*]}" ]; then
		say "installing gcc ($1) and the libraries from conda-forge into $folder (a minute)"
		conda_create "$folder" "${wanted[@]}"
		echo "${wanted[*]}" >"$folder/complete"
	fi
	echo "$PWD/$folder"
}

older_transformers() { # VERSION
	local folder=build/transformers-$1 base wanted
	base=$(older_torch 2.8) # The tokenizers of that time have no build for a newer Python.
	read -ra wanted <<<"${older_hugging_face[$1]} $older_hugging_face_needs"
	if [ "$(cat "$folder/complete" 2>/dev/null)" != "$base ${wanted[*]}" ]; then
		say "installing ${wanted[*]} into $folder"
		venv_upon "$base" "$folder"
		"$folder/bin/python" -m pip -q install --no-compile 'torch==2.8.*' "${wanted[@]}" >&2
		echo "$base ${wanted[*]}" >"$folder/complete"
	fi
	echo "$PWD/$folder/bin/python"
}

# Prints the first interpreter that has PyTorch: the tests', else the user's own.
with_torch() {
	local candidate
	! venv_is_complete || set -- "$PWD/.venv/bin/python"
	for candidate; do
		if command -v "$candidate" >/dev/null && [ -z "$(modules_missing "$candidate" torch)" ]; then
			echo "$candidate"
			return
		fi
	done
}

# Takes a PyTorch that is there, else Debian's. Who can build but is not root gets conda-forge's build for the CPU with its own
# Python, and so does a system whose apt has no usable one. What an interpreter lacks is put into an environment upon it.
demo() {
	local base lacking needed=(build)
	check_named_python
	base=${PYTHON:-$(with_torch python3 "$debian_python")}
	if [ -z "$base" ] && is_debian && { [ "$(id -u)" -eq 0 ] || ! can_build; } && apt_has python3-torch $torch_min; then
		[ "$(id -u)" -eq 0 ] || say "if you may not use sudo, run '$without_root' instead, and then 'make demo'"
		ensure build python-demo
		echo "$debian_python"
		return
	fi
	if [ -z "$base" ]; then
		ensure build wheel
		if [ "$(cat "$demo_venv/complete" 2>/dev/null)" != "${demo_from_conda[*]}" ]; then
			say "installing Python and PyTorch for the CPU from conda-forge into $demo_venv (a minute)"
			conda_create "$demo_venv" "${demo_from_conda[@]}"
			echo "${demo_from_conda[*]}" >"$demo_venv/complete"
		fi
		echo "$PWD/$demo_venv/bin/python"
		return
	fi
	lacking=$(modules_missing "$base" torch sklearn matplotlib)
	[[ $lacking != torch* ]] || die "the demo needs Python $python_min and PyTorch $torch_min or later, which $base lacks: leave PYTHON unset"
	[ -z "$lacking" ] || "$base" -c 'import ensurepip' 2>/dev/null || needed+=(wheel)
	ensure "${needed[@]}"
	if [ -z "$lacking" ]; then
		echo "$base"
		return
	fi
	if [ "$(cat "$demo_venv/complete" 2>/dev/null)" != "$base" ]; then
		say "installing $lacking into $demo_venv"
		venv_upon "$base" "$demo_venv"
		read -ra lacking <<<"${lacking/sklearn/scikit-learn}"
		"$demo_venv/bin/python" -m pip -q install "${lacking[@]}" >&2 ||
			die "pip cannot get ${lacking[*]} for $base: install them, or name another Python: make demo PYTHON=..."
		echo "$base" >"$demo_venv/complete"
	fi
	echo "$PWD/$demo_venv/bin/python"
}

case ${1-} in
'') die "usage: tests/setup.sh PURPOSE... | list PURPOSE | python | demo | frameworks | stacks | coverage | newest | originals | cuda | torch VERSION | transformers VERSION | gcc VERSION" ;;
python | demo | frameworks | stacks | coverage | newest | originals | cuda) "$1" ;;
torch) older_torch "$2" ;;
transformers) older_transformers "$2" ;;
gcc) other_gcc "$2" ;;
list) packages "$2" ;;
*) ensure "$@" ;;
esac
