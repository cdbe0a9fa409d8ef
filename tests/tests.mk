# Builds, selects and runs the tests; the Makefile includes it. Each tests/*/test_*.c, fuzz_*.c and bench_*.c is a
# program, so a new file needs no line here.
#
#   PYTHON                          interpreter with PyTorch, instead of one that tests/setup.sh prepares
#   USES=torch                      leaves the files out of `make check-python` that do not use it
#   EMAD_TEST_WITHOUT=lint,long     leaves tests out: suites of `make check` (lint, unit, integration, replay, python), the sample of
#                                   long tests, those in a browser, the slowest programs (long, browser, slowest).
#                                   `make check` always leaves out the long tests and the slowest programs
#   EMAD_TEST_BASE_SEED=1           decides the samples and random inputs of all tests; CI takes it from the commit

FUZZ_SECONDS ?= 60
CRASH_KILLS ?= 500
SOAK_SECONDS ?= 60
FAULTS_ROUNDS ?= 10
LIVES ?= 300
GPU_JOBS ?= 300
EMAD_TEST_BASE_SEED ?= 1

.PHONY: tests-build tests-run lint-warnings fuzz-run bench-run bench-large-run check-gpu

# ---- test programs ---------------------------------------------------------------------------------------------------

programs_of = $(patsubst %.c,$(B)/%,$(filter $(1),$(sources)))
with = $(foreach w,$(2),$(if $(findstring $(1),$(w)),$(w)))
omitted := $(subst $(comma), ,$(EMAD_TEST_WITHOUT))
slowest := $(addprefix %/test_,generation_faults power_cut service_kill service_recovery demo.py lm_eval.py own_tests.py)
unless_slow = $(filter-out $(if $(filter slowest,$(omitted)),$(slowest)),$(1))
unit_programs := $(call unless_slow,$(call with,/test_,$(call programs_of,tests/unit/%)))
integration_programs := $(call with,/test_,$(call programs_of,tests/integration/%))
bench_programs := $(call programs_of,tests/bench/%)
fuzz_programs := $(call programs_of,tests/fuzz/fuzz_%)
fuzz_names := $(fuzz_programs:$(B)/tests/fuzz/fuzz_%=%)
replay_programs := $(fuzz_names:%=$(B)/tests/fuzz/replay_%)
ifeq ($(BUILD),tsan)
# The other modules have no threads, and nothing in common with any that have.
threaded := $(shell grep -rl --include='*.[ch]' '#include <pthread.h>\|/work_queue.h"\|"client/memory/copy_threads.h"' client daemon/io tests/unit)
unit_programs := $(filter $(addprefix %/test_,$(patsubst test_%,%,$(notdir $(basename $(threaded))))),$(unit_programs))
endif
scarce_programs := $(addprefix $(B)/tests/integration/, emad_scarce emad_scarce_all)

# Tests take longer to be compiled than to run, and a debugger wants BUILD=debug. The sanitizers' builds see the warnings that
# need optimisation.
$(addsuffix .o,$(unit_programs) $(integration_programs)): CFLAGS += $(if $(SANITIZE_$(BUILD)),,-O0 -U_FORTIFY_SOURCE $(if $(filter release,$(BUILD)),-g0))

$(unit_programs) $(integration_programs): private LDFLAGS += $(if $(filter release,$(BUILD)),-Wl$(comma)--strip-debug)

# Its own EMA is emad's peer, and is compiled as a trainer would be.
$(B)/tests/bench/bench_c_loop.o: CFLAGS_OBJECT := -O3 -march=native

# What the tests of a folder share is in an archive of their own.
without = $(foreach w,$(2),$(if $(findstring $(1),$(w)),,$(w)))
$(B)/tests/unit.a: $(call without,/test_,$(call objects_of,tests/unit/%))
$(B)/tests/integration.a: $(call without,/scarce,$(call without,/test_,$(call objects_of,tests/integration/%)))
$(B)/tests/unit.a $(B)/tests/integration.a: $(B)/sources
	$(archived)

$(unit_programs): $(B)/tests/unit/check_changes.o $(B)/tests/unit.a
$(integration_programs): $(B)/tests/integration.a
$(fuzz_programs): private SANITIZE_fuzz += -fsanitize=fuzzer
$(unit_programs) $(integration_programs) $(bench_programs): %: %.o $(B)/emad.a
	$(linked)
# What the fuzz targets need is compiled for them alone, and therefore no more than that.
parsers := $(proto) $(call objects_of,daemon/core/common/% daemon/core/config/% daemon/core/http/web_% daemon/io/config_file.c \
	daemon/core/store/undo_note.c client/connection/error.c client/join/% client/stored/% \
	$(addprefix client/files/,input_file.c temporary.c warnings.c))
$(fuzz_programs): %: %.o $(parsers)
	$(linked)

$(replay_programs): $(B)/tests/fuzz/replay_%: $(B)/tests/fuzz/replay.o $(B)/tests/fuzz/fuzz_%.o $(B)/emad.a
	$(linked)

# Daemons whose memory ends where a test says: see tests/integration/scarce.h.
$(B)/tests/integration/emad_scarce: $(B)/tests/integration/scarce_own.o
$(B)/tests/integration/emad_scarce_all: $(B)/tests/integration/scarce_all.o
$(scarce_programs): $(B)/daemon/main.o $(B)/tests/integration/scarce.o $(B)/emad.a
	$(linked)

# A source that uses __real_NAME intercepts the calls of NAME, in each test that includes its header.
intercepted = $(patsubst __real_%,-Wl$(comma)--wrap=%,$(sort $(shell grep -o '__real_[a-z_]*' $(1))))
$(foreach s,$(shell grep -l '__real_' tests/unit/*.c),$(eval $(patsubst %.c,$(B)/%,$(shell \
	grep -l '"$(s:.c=.h)"' tests/unit/*/test_*.c)): private INTERCEPTED += $$(call intercepted,$(s))))
$(unit_programs): private INTERCEPTED += $(call intercepted,tests/unit/check_changes.c)
$(B)/tests/integration/emad_scarce: private INTERCEPTED = $(call intercepted,tests/integration/scarce_own.c)
$(B)/tests/bench/bench_one_worker: private INTERCEPTED = $(call intercepted,tests/bench/bench_one_worker.c)
$(B)/tests/bench/bench_one_worker: $(B)/daemon/main.o

# ---- running tests: the targets that people call set up the machine, and run `tests-run` with the suites they mean ---

failpoint_names = $(sort $(shell sed -n 's/.*[^a-zA-Z]FAILPOINT("\([a-z0-9-]*\)").*/\1/p' $(filter daemon/%,$(sources))))

# Under the thread sanitizer it computes for minutes.
left_out_tsan := %/test_crash

unit_jobs := $(unit_programs:%=unit:%)
c_integration_jobs := $(filter-out %/test_soak $(left_out_$(BUILD)),$(integration_programs:%=integration:%))
integration_jobs := $(c_integration_jobs) integration:tests/systemd/install.py \
	$(patsubst %,integration:%,$(filter-out tests/run%.py tests/manual_lines.py,$(wildcard tests/*.py)))
replay_jobs := $(foreach n,$(fuzz_names),replay:$(B)/tests/fuzz/replay_$(n):tests/fuzz/corpus/$(n))
crash_jobs := crash:$(B)/tests/integration/test_crash \
	$(failpoint_names:%=crash:$(B)/tests/integration/test_crash:--failpoints:build/failpoints/emad:%)
soak_jobs := crash:$(B)/tests/integration/test_soak share:tests/python/storage/test_life_cycle.py
systemd_jobs := $(patsubst %,systemd:%,$(shell grep -l '^import machine' tests/systemd/*.py))
python_tests := $(filter-out tests/python/integrations/% tests/python/stacks/%,$(wildcard tests/python/*/test_*.py))
marked = $(shell grep -l 'pytest\.mark\.$(1)\b' $(python_tests))
# Several pytests that share these files out. They often wait for a daemon, so there are more of them than CPUs.
shares = $(foreach n,$(shell seq $$((2 * $(JOBS) + 1)) | head -n 8),share:$(subst $(space),:,$(strip $(1))))
kill_jobs := $(patsubst %,share:%,$(call marked,kill))
# Its tests make build/wheel anew, which check-jobs and check-distributions install. So they never run beside these targets.
wheel_file := tests/python/release/test_wheel.py
wheel_jobs := share:$(wheel_file)
# Sweeps of which `make check` takes samples.
faults_programs := $(patsubst %.c,$(B)/%,$(shell grep -l '"tests/unit/sweep.h"' tests/unit/*/test_*.c))
faults_longest := %/test_service_recovery %/test_power_cut
# The longest Python tests run in two processes each.
faults_jobs := $(patsubst %,faults:%,$(filter $(faults_longest),$(faults_programs))) \
	$(foreach k,once forever,share:tests/python/faults/test_scarce_memory.py:-k:$(k)) \
	$(foreach k,half0 half1,share:tests/python/ema/test_interrupts.py:-k:$(k)) \
	$(patsubst %,share:%:-m:sweep,$(filter-out %/test_scarce_memory.py %/test_interrupts.py $(wheel_file),$(call marked,sweep))) \
	$(patsubst %,faults:%,$(filter-out $(faults_longest),$(faults_programs)))
faults_needs := $(faults_programs) $(scarce_programs)
network_jobs := $(patsubst %,python:%,$(call marked,network))
preemption_jobs := python:tests/python/distributed/test_preemption.py:-k:uninterrupted
random_gpu_jobs := python:tests/python/integrations/test_random_gpu_jobs.py
gvisor_jobs := python:tests/python/faults/test_gvisor.py
mounts_jobs := python:tests/python/storage/test_network_mount.py
released_files := $(wildcard tests/python/*/test_released*.py)
# Files that have a target of their own run there. The longest file runs in two processes.
resume_matrix := tests/python/resume/test_resume_matrix.py
# check-cuda runs every test of these files. Only test_device.py has a long test that needs the simulated device.
cuda_files := $(wildcard tests/python/*/test_device_*.py)
long_jobs := $(foreach k,one_process several_ranks,share:$(resume_matrix):-m:long:-k:$(k)) \
	$(call shares,$(filter-out $(call marked,kill) $(call marked,network) $(released_files) $(cuda_files) $(resume_matrix) $(wheel_file), \
		$(call marked,long)) -m long)
released_jobs := $(call shares,$(released_files) -m long)
stop_jobs := integration:$(B)/tests/integration/test_stop
python_files := $(if $(USES),$(shell grep -l '$(USES)' $(filter-out $(wheel_file),$(python_tests))),$(python_tests))
python_jobs := $(call shares,$(python_files))
# Importing Lightning and Transformers takes longer than the tests of most files, so these files run in one process.
together := $(patsubst %,tests/python/integrations/test_%.py,callback_metrics callbacks_zoo checkpoint_files diffusers random_scripts_diffusers every_in_checkpoints export_like \
	framework_examples framework_originals framework_pages lightning lightning_packages onnx peft transformers trl)
hub_file := tests/python/integrations/test_published_models.py
stacks_jobs := $(patsubst %,python:%,$(wildcard tests/python/stacks/test_*.py))
originals_jobs := $(patsubst %,share:tests/python/%.py,ema/test_drop_ins ema/test_drop_ins_averaged_model ema/test_ema_pytorch ema/test_equality \
	ema/test_originals integrations/test_diffusers integrations/test_framework_originals integrations/test_ultralytics stacks/test_torchtitan_ema)
hub_jobs := python:$(hub_file)
checkpoints_jobs := python:tests/python/integrations/test_checkpoint_files.py
integrations_jobs := share:$(subst $(space),:,$(together)) \
	$(patsubst %,share:%,$(call unless_slow,$(filter-out $(together) $(hub_file),$(wildcard tests/python/integrations/test_*.py))))
# What depends on the versions of PyTorch and of the frameworks.
classes_jobs := $(call shares,$(wildcard $(patsubst %,tests/python/%/test_*.py,api distributed ema files resume)))
replicas_jobs := $(patsubst %,share:tests/python/distributed/test_%.py:-m:long,ddp_loads ddp_orders split_parameters)
callbacks_jobs := share:$(subst $(space),:,$(patsubst %,tests/python/integrations/test_%.py,accelerate callback_resume callbacks_zoo \
	every_in_checkpoints lightning lightning_packages missing_frameworks transformers))
# These run a second time, with EMAD_TEST_LIGHTNING=pytorch_lightning.
lightning_jobs := share:$(subst $(space),:,$(patsubst %,tests/python/integrations/test_%.py,callback_hooks callback_interrupts callback_metrics \
	callback_resume callbacks_zoo every_in_checkpoints lightning lightning_world))
every_jobs := $(foreach k,one_process several_ranks,share:$(resume_matrix):tests/python/integrations/test_callback_resume.py:-k:$(k))
long_integrations_jobs := $(patsubst %,share:%:-m:long, \
	$(filter-out $(cuda_files),$(shell grep -l 'pytest\.mark\.long\b' tests/python/integrations/test_*.py)))
# The tests of pushes, views and the network, which check-asan runs.
bindings_jobs := python:$(subst $(space),:,$(patsubst %,tests/python/%.py,api/test_push api/test_background api/test_view api/test_client \
	api/test_close_while_waiting network/test_network network/test_network_parts)):-m:'not(long)'
# Python only drives these C programs, so it needs no sanitizer itself.
c_jobs := $(patsubst %,python:tests/python/c/test_c_%.py:-m:'not(long)',lives ema)
lint_jobs := $(patsubst %,lint:%,$(filter-out %/lint.py,$(wildcard tests/lint/*.py)))
unit_needs := $(unit_programs)
integration_needs := $(integration_programs)
c_integration_needs := $(integration_programs)
replay_needs := $(replay_programs)
$(foreach s,crash soak stop,$(eval $(s)_needs := $(B)/tests/integration/test_$(s)))
systemd_needs := $(crash_needs) $(stop_needs)
python_needs := $(B)/tests/integration/emad_scarce

# The thread sanitizer wants addresses where it expects them.
fixed_addresses_tsan := setarch -R
# The variables that follow it reach the tests, and those of the account do not.
isolated = $(or $(PYTHON),python3) -E tests/python/support/account.py env
# A fork takes longer than most unit tests: those that need one say so.
test_environment = EMAD_TEST_BASE_SEED=$(EMAD_TEST_BASE_SEED) CK_FORK=no $(tree_environment) \
	ASAN_OPTIONS=detect_stack_use_after_return=1 \
	REPLAY_VERBOSE=1 UBSAN_OPTIONS=print_stacktrace=1 TSAN_OPTIONS="halt_on_error=1 suppressions=$(abspath tests/tsan.supp)"

# Python is not built with the sanitizer, so its runtime is preloaded, with the C++ runtime whose exceptions it intercepts. Python's own
# allocator would hide the buffers that libemad gets, and Python does not free everything at exit.
environment_bindings_asan = LD_PRELOAD="$$($(CC) -print-file-name=libasan.so) $$($(CC) -print-file-name=libstdc++.so)" \
	PYTHONMALLOC=malloc ASAN_OPTIONS=detect_leaks=0

tests-build: $(products) $(foreach s,$(SUITES),$($(s)_needs))
tests-run: tests-build
	@$(isolated) $(test_environment) $(environment_$(SUITES)_$(BUILD)) $(fixed_addresses_$(BUILD)) \
		$(or $(PYTHON),python3) tests/run.py --jobs $(JOBS) $(foreach s,$(SUITES),$($(s)_jobs))

# Installs the packages of these purposes; those that only root can use, for root alone.
set_up = @tests/setup.sh build check $(1) && { [ "$$(id -u)" -ne 0 ] || $(if $(2),tests/setup.sh $(2),true); }
run = +@$(2) $(inner) tests-run SUITES='$(1)'
run_with_python = +@PYTHON=$$(tests/setup.sh python) && export PYTHON && $(2) $(inner) $(or $(3),tests-run) SUITES='$(1)'
# For tests that import the package with the system's Python, which is too old on Debian 12. They see committed files only.
on_debian_13 = @tests/setup.sh distributions && tests/bare/bare.sh -i make trixie . '$(1)'
# Takes a version of gcc and a level of _FORTIFY_SOURCE. Ubuntu's gcc has these flags built in: 22.04 with level 2, 24.04 with 3.
ubuntu_flags := -fstack-protector-strong -fstack-clash-protection -Wformat -Wformat-security -fPIE \
	$(if $(filter x86_64,$(shell uname -m)),-fcf-protection)
run_as_on_ubuntu = +@gcc=$$(tests/setup.sh gcc $(1)) && $$gcc/bin/gcc --version | head -n 1 && \
	$(inner) tests-run SUITES='unit replay c_integration' B=build/gcc-$(1)/built CC=$$gcc/bin/gcc PKG_CONFIG=$$gcc/bin/pkg-config \
		SYSTEMD=dlopen CPPFLAGS="-D_FORTIFY_SOURCE=$(2) $(ubuntu_flags) -isystem $$gcc/include" LDLIBS="-L$$gcc/lib -Wl,-rpath,$$gcc/lib"

check: ## First steps: installs missing packages, builds, and runs the quick tests and lints
	@echo "make check installs what is missing of Debian's build and test tools (up to 2 GB; as root, with Chromium and Prometheus),"
	@echo "and of PyTorch and pytest in .venv (up to 6 GB). That and the build take about 5 minutes the first time."
	@echo "The tests then take about 6 minutes on 2 cores, with the seed $(EMAD_TEST_BASE_SEED)."
	$(call set_up,lint,web network $(filter-out $(omitted),browser))
	$(call run_with_python,$(filter-out $(omitted),python lint integration unit replay),EMAD_TEST_WITHOUT=long$(comma)slowest$(comma)$(EMAD_TEST_WITHOUT))
check-build: ## Quick tests: installs missing packages and builds what the tests of the running daemon share, but runs nothing
	$(call set_up,lint,network systemd)
	$(call run_with_python,python crash soak stop,,tests-build)
check-unit: ## Quick tests: the C unit tests
	$(call set_up)
	$(call run,unit)
check-integration: ## Quick tests: the C tests with real processes
	$(call set_up)
	$(call run,integration)
check-python: ## Quick tests: the tests of the Python package
	$(call set_up,,web network browser)
	$(call run_with_python,python)
coverage: ## Quick tests: shows which lines `make check` does not run, as a table and as pages in build/coverage/report
	$(call set_up,,web network browser)
	@[ ! -d build/coverage ] || { find build/coverage -name '*.gcda' -delete && rm -rf build/coverage/report; }
	+@PYTHON=$$(tests/setup.sh coverage) && export PYTHON && { \
		$(inner) tests-run BUILD=coverage SUITES='python integration unit replay' EMAD_TEST_WITHOUT=long,slowest || \
		echo "Measuring can make tests fail that pass in 'make check'. Their lines count all the same."; \
	} && $$PYTHON tests/coverage/report.py
check-debian-python: ## Compatibility tests: the tests that use PyTorch, and the demo, with the Python and PyTorch of a fresh Debian 13; needs root
	$(call on_debian_13,tests/setup.sh python-debian && make check-python demo PYTHON=/usr/bin/python3 USES=torch)
check-versions: ## Compatibility tests: the quick tests of PyTorch's classes with PyTorch 2.6 and 2.8 on Python 3.12, and of the callbacks with the oldest frameworks
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh torch 2.6) && export PYTHON && $(inner) tests-run SUITES='classes callbacks' EMAD_TEST_WITHOUT=long
	+@PYTHON=$$(tests/setup.sh torch 2.6) && export PYTHON && EMAD_TEST_LIGHTNING=pytorch_lightning $(inner) tests-run SUITES=callbacks EMAD_TEST_WITHOUT=long
	+@PYTHON=$$(tests/setup.sh torch 2.6) && export PYTHON && $(inner) tests-run SUITES=replicas
	+@PYTHON=$$(tests/setup.sh torch 2.8) && export PYTHON && $(inner) tests-run SUITES=classes EMAD_TEST_WITHOUT=long
	+@PYTHON=$$(tests/setup.sh transformers 4.47) && export PYTHON && $(inner) tests-run SUITES=checkpoints
	+@PYTHON=$$(tests/setup.sh transformers 4.57) && export PYTHON && $(inner) tests-run SUITES=checkpoints
check-hub: ## Compatibility tests: exports like published checkpoints, and the fine-tuning guide; downloads 3 GB from the Hugging Face Hub
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && EMAD_TEST_HUB=1 $(inner) tests-run SUITES=hub
check-stacks: ## Compatibility tests: trains, kills and resumes torchtitan and megatron-core on the CPU, which it installs; ten minutes
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh stacks) && export PYTHON && $(inner) tests-run SUITES=stacks
check-newest: ## Compatibility tests: the same with the newest releases of torchtitan and megatron-core; installs 7 GB
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh newest) && export PYTHON && $(inner) tests-run SUITES=stacks
check-originals: ## Compatibility tests: the drop-in classes and the schedules beside today's releases of their originals; installs 8 GB
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh originals) && export PYTHON && $(inner) tests-run SUITES=originals
check-released: ## Compatibility tests: this tree together with the last release, which it builds
	$(call set_up)
	$(call run_with_python,released)
check-integrations: ## Quick tests: the Python package with Lightning, Hugging Face's Trainer and Accelerate, which it installs; no long tests
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && $(inner) tests-run SUITES=integrations EMAD_TEST_WITHOUT=long,$(EMAD_TEST_WITHOUT)
crash: ## Long tests: kills the daemon CRASH_KILLS (500) times under load, and at every failpoint, and compares with a reference
	$(call set_up)
	+@$(inner) BUILD=failpoints all
	$(call run,crash,EMAD_CRASH_KILLS=$(CRASH_KILLS))
soak: ## Long tests: a random fault every moment for SOAK_SECONDS (60), and random life cycles of runs, compared with references
	$(call set_up)
	$(call run_with_python,soak,EMAD_SOAK_SECONDS=$(SOAK_SECONDS))
check-stop: ## Long tests: ends the daemon under load a hundred times
	$(call set_up)
	$(call run,stop,EMAD_STOP_ROUNDS=100)
check-kill: ## Long tests: kills the daemon at every system call of a checkpoint and of a recovery, and ranks at any moment; all layouts of shards
	$(call set_up)
	$(call run_with_python,kill,EMAD_TEST_ALL=1)
check-long: ## Long tests: the longest tests of the Python package, which `make check` leaves out
	$(call set_up,,web network browser mounts)
	$(call run_with_python,long)
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && $(inner) tests-run SUITES=long_integrations
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && EMAD_TEST_LIGHTNING=pytorch_lightning $(inner) tests-run SUITES=lightning
check-every: ## Long tests: the resume matrix and both callbacks, with every="auto" forced to 4 and to 13
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && EMAD_TEST_EVERY=4 $(inner) tests-run SUITES=every
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && EMAD_TEST_EVERY=13 $(inner) tests-run SUITES=every
check-faults: ## Long tests: every allocation of a start fails, every bit of a checkpoint turns, and long walks through deaths
	$(call set_up)
	+@$(inner) BUILD=asan build/asan/tests/integration/emad_scarce
	$(call run_with_python,faults,EMAD_TEST_ALL=1 EMAD_TEST_ROUNDS=$(FAULTS_ROUNDS))
check-preemption: ## Long tests: LIVES (300) random jobs on several nodes are killed and requeued; half an hour
	$(call set_up)
	$(call run_with_python,preemption,EMAD_TEST_LIVES=0:$(LIVES))
check-gpu-jobs: ## Long tests: GPU_JOBS (300) random jobs on two ranks of a simulated device; half an hour
	$(call set_up)
	+@PYTHON=$$(tests/setup.sh frameworks) && export PYTHON && EMAD_TEST_JOBS=0:$(GPU_JOBS) $(inner) tests-run SUITES=random_gpu
check-mounts: ## Long tests: runs on two nodes, and the file commands, on a mount that behaves like NFS; needs root
	$(call set_up,,mounts)
	$(call run_with_python,mounts,EMAD_TEST_MOUNTS=1)
check-gvisor: ## Compatibility tests: short jobs in the gVisor sandbox, without a network; needs root
	$(call set_up,,gvisor)
	$(call run_with_python,gvisor)
check-cluster: ## Long tests: jobs on real NFS 4.2 and 3 and in cgroups, in virtual machines of Debian 13 on x86-64; needs root, twelve minutes
	$(call on_debian_13,tests/setup.sh build cluster && make all && tests/cluster/all.sh)
check-network: ## Long tests: cuts the network for a second and for half a minute, slows it and loses packets; needs root
	$(call set_up,,network)
	$(call run_with_python,network,EMAD_CUT_SECONDS='1 30')
check-systemd: ## Long tests: the service in a systemd of its own, in namespaces; needs root
	$(call set_up,,systemd network)
	$(call run_with_python,systemd)
check-asan: ## Long tests: everything in C under the address and undefined-behaviour sanitizers, also as Python drives it
	$(call set_up)
	$(call run,unit replay integration,BUILD=asan)
	$(call run_with_python,bindings,BUILD=asan)
	$(call run_with_python,c,BUILD=asan)
check-tsan: ## Long tests: everything in C that has threads under the thread sanitizer
	$(call set_up)
	$(call run,unit integration,BUILD=tsan)
	$(call run_with_python,c,BUILD=tsan)
lint: ## Quick tests: the compiler's warnings, the order of folders, sizes, text, and what other people's checkers say
	@tests/setup.sh build check lint lint-c
	+@$(inner) lint-warnings
	@python=$$(tests/setup.sh python) && EMAD_TEST_ALL=1 "$$python" tests/run.py --jobs $(JOBS) $(lint_jobs)
fuzz: ## Long tests: fuzzes every parser for FUZZ_SECONDS (60) each, from FUZZ_SEED or by chance
	$(call set_up,fuzz)
	+@$(inner) fuzz-run BUILD=fuzz CC=clang
bench: ## Benchmarks: measures, into build/bench/; ROWS=wide only the wide table; QUICK=1 only tries whether everything runs
	$(call set_up,,bench)
	@tests/setup.sh frameworks >/dev/null
	$(call run_with_python,,,bench-run)
bench-large: ## Benchmarks: takes a model of MILLIONS=100 parameters through a day; OPTIONS= as tests/bench/large.py --help says
	$(call set_up)
	$(call run_with_python,,,bench-large-run)
check-cuda: ## Compatibility tests: the device tests on PyTorch's CUDA backend over an emulated runtime; needs no GPU, installs 6 GB
	$(call set_up)
	+@$(inner) all
	@PYTHON=$$(tests/setup.sh cuda) && export PYTHON && $(test_environment) tests/check_gpu.sh emulated
check-gpu: $(products) ## Compatibility tests: the same tests and a benchmark on real CUDA GPUs; PYTHON= is the one that you train with
	@$(test_environment) PYTHON=$(or $(PYTHON),python3) tests/check_gpu.sh
deb: ## Build and package: makes Debian packages, into build/deb
	@tests/setup.sh build deb && systemd/debian/build.sh
check-distributions: wheel deb ## Compatibility tests: tests the wheel, installs it and the packages on fresh systems, and averages there; needs root, 7 GB
	$(call set_up)
	$(call run_with_python,wheel,EMAD_TEST_ALL=1)
	@tests/setup.sh distributions && tests/distributions.sh
check-jobs: wheel ## Compatibility tests: runs the examples of systemd/jobs with Slurm and in a container, on a fresh Debian 13; needs root, 5 GB
	@tests/setup.sh distributions && tests/jobs/all.sh
check-compilers: ## Compatibility tests: the C tests with gcc 11 and the newest gcc, from conda-forge, under Ubuntu's default flags
	$(call set_up)
	$(call run_as_on_ubuntu,11,2)
	$(call run_as_on_ubuntu,newest,3)
check-aarch64: ## Compatibility tests: builds for aarch64, and tests what depends on the processor under an emulator
	+@tests/setup.sh build aarch64 && tests/aarch64.sh

lint-warnings:
	@echo $(filter-out %/failpoint.c,$(sources)) | xargs -n 50 -P $(JOBS) $(compile) -Werror -fsyntax-only
fuzz-run: $(fuzz_programs)
	@tests/fuzz/run.sh $(B)/tests/fuzz $(FUZZ_SECONDS) $(or $(FUZZ_SEED),0) $(fuzz_names)
bench-run: $(products) $(bench_programs)
	@mkdir -p build/bench
	@$(test_environment) $(PYTHON) tests/bench/bench.py $(if $(QUICK),--quick) $(if $(ROWS),--rows $(ROWS))
	@echo
	@$(B)/tests/bench/bench_kernel $(if $(QUICK),--rounds 1 --mebi-elements 4,--rounds 2) >build/bench/kernel.txt
	@cat build/bench/kernel.txt

bench-large-run: $(products)
	@$(test_environment) $(PYTHON) tests/bench/large.py $(or $(MILLIONS),100) $(OPTIONS)
