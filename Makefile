# make demo   trains Pong on 4 ranks for two minutes and draws the learning curve
# make setup  sets up .venv and .venv-openmpi, and runs nothing
# make quick  ruff, mypy and the tests T: make quick T="tests/test_docs.py"
# make check  what a developer runs before a commit: lint, types, tests that start no job and are not slow, one job of each kind
# make test   runs the whole test suite, on MPICH and on Open MPI
# make levels trains tasks until they are learned, with three seeds each: minutes for each task
# make mpis   runs a part of it on Debian's MPICH and Open MPI and on Intel MPI
# make lint   ruff, mypy, shellcheck, the C extension and the documentation with warnings as errors
# make dist   builds a source archive, and a wheel from that alone, into build/dist
# make docs   builds the documentation into build/site; make docs-serve shows it while you write
#
# All set up what is missing: .venv (this package, MPICH, all tools), .venv-openmpi and others with another MPI alone
# (tests/mpis.sh).

# Without its caches of compiled modules Python takes twice as long to start.
unexport PYTHONDONTWRITEBYTECODE

PYTHON ?= python3
RANKS ?= 4
DEMO_SECONDS ?= 120
# Six at a time: many tests wait for ranks that are slow, silent or gone.
PYTEST_ARGS ?= -n 6 --dist worksteal
VENV := .venv
BIN := $(VENV)/bin
SECOND := .venv-openmpi
MPIS := debian-mpich debian-openmpi intel
PIP := -m pip install --quiet --disable-pip-version-check -c constraints.txt
SOURCES := pyproject.toml constraints.txt CMakeLists.txt $(wildcard src/*)

.PHONY: demo setup style quick check test levels mpis lint dist sanitize docs docs-serve clean

demo: $(VENV)/.demo
	@run=runs/demo-$$(date +%Y%m%d-%H%M%S) && \
	PATH="$(CURDIR)/$(BIN):$$PATH" mpirun -n $(RANKS) gala-mpi train --preset gala-atari --out $$run \
	  --time-limit-s $(DEMO_SECONDS) --progress-every-s 5 && \
	$(BIN)/gala-mpi-analysis learning-curves $$run

setup: $(VENV)/.dev $(SECOND)/.ready

test: setup
	GALA_MPI_REQUIRE_BOTH=1 GALA_MPI_SECOND_ENV=$(SECOND) $(BIN)/python -m pytest $(PYTEST_ARGS) --durations=20

# One at a time: each has ranks enough for the machine. T picks: make levels T=pendulum
levels: $(VENV)/.dev
	GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest -m level $(if $(T),-k "$(T)") --durations=0 -rA tests/levels

# Messages over every transport, MPI's end, and a run of each kind.
OF_MPIS := tests/gossip/test_mailbox.py tests/mpi/test_end.py \
  "tests/gossip/test_cluster.py::test_the_mailbox_keeps_its_promises_across_hosts[mpich-background]" \
  "tests/gossip/test_cluster.py::test_the_mailbox_keeps_its_promises_across_hosts[openmpi-background]" \
  $(addprefix tests/train/test_training.py::test_, zero_staleness_mixes_at_every_update \
    all_reduce_keeps_every_rank_on_the_same_parameters) \
  tests/train/test_resume.py::test_all_reduce_goes_on_to_the_bit \
  tests/jobs/test_jobs.py::test_a_job_that_is_told_of_its_limit_queues_itself_and_goes_on \
  tests/doctor/test_doctor.py::test_text_has_one_line_for_each_finding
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
	GALA_MPI_SECOND_ENV=none $(BIN)/python -m pytest -q -n 3 --dist worksteal -m "not slow and (check or not job)" --durations=20

lint: style
	$(BIN)/shellcheck -x -s bash jobs/*.sbatch jobs/*.pbs jobs/*.lsf jobs/*.sh tests/*.sh containers/bin/gala-mpi .ci/run \
	  benchmarks/gpu.sh benchmarks/peers/setup.sh
	$(BIN)/hadolint containers/Dockerfile
	$(BIN)/cmake -S . -B build/werror -DGALA_MPI_WERROR=ON -DPython_EXECUTABLE=$(CURDIR)/$(BIN)/python \
	  --log-level=WARNING
	$(BIN)/cmake --build build/werror --clean-first
	$(MAKE) --no-print-directory docs

dist: $(VENV)/.dev
	$(BIN)/pyproject-build --outdir build/dist

docs: $(VENV)/.dev
	$(BIN)/mkdocs build --strict

docs-serve: $(VENV)/.dev
	$(BIN)/mkdocs serve

sanitize: $(VENV)/.dev
	bash tests/sanitize.sh $(BIN)/python

clean:
	rm -rf $(VENV) $(SECOND) $(MPIS:%=$(VENV)-%) build

$(BIN)/python:
	$(PYTHON) -m venv $(VENV)

# The two differ in their extras only; the larger one serves both.
$(VENV)/.demo: $(BIN)/python $(SOURCES)
	@echo "setting up $(VENV): a few minutes the first time"
	$(BIN)/python $(PIP) -e '.[mpich,analysis]'
	@touch $@

$(VENV)/.dev: $(BIN)/python $(SOURCES)
	@test -e $@ && echo "updating $(VENV) and the C extension" || echo "setting up $(VENV): a few minutes the first time"
	$(BIN)/python $(PIP) -e '.[mpich,dev]'
	@touch $@ $(VENV)/.demo

$(VENV)-%/.ready: constraints.txt tests/mpis.sh | $(VENV)/.dev
	bash tests/mpis.sh $* $(VENV)-$* $(VENV)
	@touch $@
