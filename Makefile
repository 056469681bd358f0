# make demo      trains Pong briefly, solves CartPole on 4 ranks and writes its report, then learns to control a crane
# make test      tests every subsystem, with real ranks on MPICH; needs no root and no system package
# make test-rest the other tests: Open MPI, Slurm, virtual hosts, the browser, trackers, long ones (tests/support/tiers.py)
# make test-all  both
# make test-brief the part of test-rest that CI runs: all but what is marked slow or not_in_ci
# make setup     sets up .venv and .venv-openmpi, and runs nothing
# make quick     ruff, mypy and the tests T: make quick T="tests/test_docs.py"
# make check     before a commit: ruff, mypy, the quick tests without ranks, and one job of each kind
# make levels    trains environments to their return thresholds, with three seeds: minutes for each
# make mpis      runs a part of the tests on Debian's MPICH and Open MPI and on Intel MPI
# make sanitize  runs the C kernels under ASan and UBSan, with each instruction set that this processor has
# make compilers runs the kernels' tests with gcc-11, clang-16 and fast-math flags, which must give the same bits,
#                except in the off-policy learners' kernels; T picks: make compilers T=clang
# make lint      ruff, mypy, shellcheck, the C extension and the documentation with warnings as errors
# make dist      builds a source archive, and a wheel from that alone, into build/dist
# make docs      builds the documentation into build/site; make docs-serve shows it while you write
#
# All set up what is missing: .venv (this package, MPICH, all tools), .venv-openmpi and others with another MPI alone
# (tests/mpis.sh).

# Without its caches of compiled modules Python takes twice as long to start.
unexport PYTHONDONTWRITEBYTECODE

PYTHON ?= python3
RANKS ?= 4
DEMO_SECONDS ?= 45
# More than there are cores: many tests wait for Slurm, or for ranks that are slow, silent or gone (tests/support/lanes.py).
WORKERS = 4
test-rest test-brief test-all: WORKERS = 8
PYTEST_ARGS ?= -n $(WORKERS) --dist worksteal
VENV := .venv
BIN := $(VENV)/bin
SECOND := .venv-openmpi
MPIS := debian-mpich debian-openmpi intel
# The first installation shows its progress.
QUIET = $(if $(wildcard $@),--quiet)
PIP = -m pip install $(QUIET) --disable-pip-version-check --no-compile -c constraints.txt
# An index with another build of torch, such as the one without CUDA; see README.md.
TORCH_INDEX ?=
OTHER_TORCH = $(if $(TORCH_INDEX),$(BIN)/python $(PIP) --no-deps --index-url $(TORCH_INDEX) torch)
SETTING_UP = setting up $(VENV): a few minutes the first time$(if $(TORCH_INDEX),, and up to 3 GB; README.md has a smaller CPU-only route)
# uv installs the tools faster than pip, but does not read pip's configuration: make setup INSTALLER=uv
INSTALLER ?= pip
# pip would compile on one core, the packages' own tests included. Some packages ship files for other versions of Python.
COMPILE := -W ignore -m compileall -qq -j 0 -x '/tests/' $(VENV)/lib || true
PYTEST = $(BIN)/python -m pytest $(PYTEST_ARGS) --durations=20
SOURCES := pyproject.toml constraints.txt CMakeLists.txt $(wildcard src/* src/*/*)

.PHONY: demo setup style quick check test test-rest test-brief test-all levels mpis lint dist sanitize compilers docs docs-serve clean

demo: $(VENV)/.demo
	@run=runs/demo-$$(date +%Y%m%d-%H%M%S) && export PATH="$(CURDIR)/$(BIN):$$PATH" CUDA_VISIBLE_DEVICES= && \
	echo "== Training Pong for $(DEMO_SECONDS) s with the default settings; learning it takes millions of steps" && \
	mpirun -n $(RANKS) gala-mpi train --device cpu --out $$run/pong --time-limit-s $(DEMO_SECONDS) --progress-every-s 5 && \
	echo "== Solving CartPole on $(RANKS) ranks" && \
	mpirun -n $(RANKS) gala-mpi train --env CartPole-v1 --total-steps 200k --device cpu --out $$run/cartpole --progress-every-s 2 && \
	gala-mpi report $$run/cartpole && \
	echo "== Learning to control a crane from 1,000 steps, beside a tuned controller" && export PYTHONPATH="examples$${PYTHONPATH:+:$$PYTHONPATH}" && \
	mpirun -n 2 gala-mpi train --env crane:Crane --algorithm model-based --total-steps 1000 --out $$run/crane && \
	gala-mpi eval $$run/crane --env crane:Crane --baseline zero --baseline crane:anti_sway && \
	echo "== Open $$run/cartpole/report.html in a browser"

setup: $(VENV)/.dev $(SECOND)/.ready

test: $(VENV)/.dev
	CUDA_VISIBLE_DEVICES= GALA_MPI_SECOND_ENV=none $(PYTEST) -m "not level and not extended"

test-rest: setup
	GALA_MPI_REQUIRE_BOTH=1 GALA_MPI_SECOND_ENV=$(SECOND) $(PYTEST) -m "not level and extended"

test-brief: setup
	GALA_MPI_REQUIRE_BOTH=1 GALA_MPI_SECOND_ENV=$(SECOND) $(PYTEST) -m "extended and not (level or slow or not_in_ci)"

test-all: setup
	GALA_MPI_REQUIRE_BOTH=1 GALA_MPI_SECOND_ENV=$(SECOND) $(PYTEST)

# One at a time: each has ranks enough for the machine. T picks: make levels T=pendulum
levels: $(VENV)/.dev
	GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest -m level $(if $(T),-k "$(T)") --durations=0 -rA tests/levels tests/control/solvers

# Messages over every transport, MPI's end, and a run of each kind.
OF_MPIS := tests/gossip/transport/test_mailbox.py tests/mpi/test_end.py \
  "tests/gossip/test_cluster.py::test_the_mailbox_keeps_its_promises_across_hosts[mpich-background]" \
  "tests/gossip/test_cluster.py::test_the_mailbox_keeps_its_promises_across_hosts[openmpi-background]" \
  $(addprefix tests/train/test_training.py::test_, zero_staleness_mixes_at_every_update \
    all_reduce_keeps_every_rank_on_the_same_parameters) \
  tests/train/test_resume.py::test_all_reduce_goes_on_to_the_bit \
  tests/jobs/test_jobs.py::test_a_job_that_is_told_of_its_limit_queues_itself_and_goes_on \
  tests/diagnostics/doctor/test_doctor.py::test_text_has_one_line_for_each_finding
mpis: $(MPIS:%=$(VENV)-%/.ready)
	GALA_MPI_FIRST_ENV=$(VENV)-debian-mpich GALA_MPI_SECOND_ENV=$(VENV)-debian-openmpi GALA_MPI_REQUIRE_BOTH=1 \
	  $(BIN)/python -m pytest $(PYTEST_ARGS) $(OF_MPIS)
	GALA_MPI_FIRST_ENV=$(VENV)-intel GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest $(PYTEST_ARGS) $(OF_MPIS)

style: $(VENV)/.dev
	$(BIN)/ruff check --quiet .
	$(BIN)/ruff format --check --quiet .
	$(BIN)/mypy

quick: style
	@test -n "$(T)" || { echo 'T: which tests? make quick T="tests/test_docs.py"'; exit 2; }
	GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest -q -m "not slow" $(T)

check: style
	GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest -q -n 3 --dist worksteal -m "not level and not extended and not slow and (check or not job)" --durations=20

lint: style dist docs
	$(BIN)/shellcheck -x -s bash jobs/*.sbatch jobs/*.pbs jobs/*.lsf jobs/*.sh tests/*.sh containers/bin/gala-mpi .ci/run \
	  benchmarks/*/*.sh benchmarks/speed/peers/setup.sh
	$(BIN)/hadolint containers/Dockerfile

dist: $(VENV)/.dev
	$(BIN)/pyproject-build --outdir build/dist --config-setting=cmake.define.GALA_MPI_WERROR=ON

docs: $(VENV)/.dev
	$(BIN)/mkdocs build --strict

docs-serve: $(VENV)/.dev
	$(BIN)/mkdocs serve

sanitize: $(VENV)/.dev
	bash tests/sanitize.sh $(BIN)/python

compilers: $(VENV)/.dev
	GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest -q -n $(if $(T),0 -k "$(T)",2) tests/ground/compilers.py

clean:
	rm -rf $(VENV) $(SECOND) $(MPIS:%=$(VENV)-%) build

# With a newer Python, pip would compile NumPy for minutes and then find no torch.
$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' || \
	  { echo "$(PYTHON): the packages in constraints.txt need Python 3.11 to 3.14; name one, as in PYTHON=python3.14" >&2; exit 2; }
	$(PYTHON) -m venv $(VENV)

# The two differ in their extras only; the larger one serves both.
$(VENV)/.demo: $(BIN)/python $(SOURCES)
	@echo "$(SETTING_UP)"
	$(OTHER_TORCH)
	$(BIN)/python $(PIP) -e '.[mpich,analysis,fmu]'
	@echo "compiling Python modules"
	@$(BIN)/python $(COMPILE)
	@touch $@

$(VENV)/.dev: $(BIN)/python $(SOURCES)
	@test -e $@ && echo "updating $(VENV) and the C extension" || echo "$(SETTING_UP)"
	$(OTHER_TORCH)
ifeq ($(INSTALLER),uv)
	@# pip's configuration decides which build of torch it is.
	$(BIN)/python $(PIP) torch uv==0.13.15
	$(BIN)/uv pip install $(QUIET) --no-cache --python $(BIN)/python -c constraints.txt -e '.[mpich,dev]' || \
	  $(BIN)/python $(PIP) -e '.[mpich,dev]'
else
	$(BIN)/python $(PIP) -e '.[mpich,dev]'
endif
	@echo "compiling Python modules"
	@$(BIN)/python $(COMPILE)
	@touch $@ $(VENV)/.demo

$(VENV)-%/.ready: constraints.txt tests/mpis.sh | $(VENV)/.dev
	bash tests/mpis.sh $* $(VENV)-$* $(VENV)
	@touch $@
