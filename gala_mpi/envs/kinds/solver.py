"""Solvers in C, C++ or Fortran that link our library, in both forms of launch. `envs.solvers` talks to them. Local."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from gala_mpi.envs.instance import FOLDER, Instance, Site
from gala_mpi.envs.kinds.kind import Env, Kind
from gala_mpi.envs.kinds.wrapping import closed_on_error, wrapped
from gala_mpi.envs.solvers import solver_env
from gala_mpi.envs.solvers.solver_agents import SolverAgents
from gala_mpi.envs.solvers.solver_command import check_command, words_of
from gala_mpi.envs.solvers.solver_env import make_solver, side_by_side
from gala_mpi.envs.solvers.solver_log import log_of, writers_in
from gala_mpi.envs.solvers.solver_protocol import SOLVER
from gala_mpi.envs.solvers.solver_vector import SolverVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.conditions import Condition

REBUILD = "rebuild the solver with the library in `gala-mpi --solver-dir`, which sends float64"
log = logging.getLogger(__name__)


class _LinkedSolver(Kind):
    """What both forms of launch have in common."""

    vector_class = SolverVectorEnv
    starts_anywhere = False
    may_share_state = False
    chooses_algorithm = True

    def check(self, *, dry: bool = False) -> None:
        """Refuse what only an environment in Python takes."""
        if self.config.env_kwargs:
            raise ConfigError.because("env_kwargs", "a solver takes none; pass arguments on its own command line")
        self.check_ranks()

    def check_ranks(self) -> None:
        """A solver gets its ranks from its launcher."""
        if self.config.ranks_per_simulator > 1:
            remedy = "a solver's ranks are divided evenly among the simulators, so set --simulators instead"
            raise ConfigError.because("ranks_per_simulator", f"applies only to environments in Python; {remedy}")

    def make_one(self, **given: Any) -> Env:
        """A solver takes no options, and counts its steps itself."""
        solver = make_solver(self.config, self._arguments)
        if solver.declared.agents == 1:
            return wrapped(solver, self.config, self.step_limit)
        with closed_on_error(solver):
            return SolverAgents(solver, self.config)

    def starting(self, instances: Iterable[Instance]) -> contextlib.AbstractContextManager[None]:
        """Start all at once: each may take minutes to read its mesh."""
        return side_by_side(self.config, instances, self._arguments)

    def _arguments(self, instance: Instance) -> tuple[str, ...]:
        """A condition's changes follow the command's own arguments, as key=value."""
        return self.condition_of(instance).changes

    @property
    def computes_elsewhere(self) -> bool:
        """A wrapper is the user's code, which runs in the rank."""
        return not self.config.wrapper

    def first_lines(self, run: Path, ranks: int, evaluators: int) -> list[str]:
        """Where the output is."""
        return [f"solver: {self._division(ranks, evaluators)}output in {log_of(run / FOLDER / '*')}"]

    def _division(self, ranks: int, evaluators: int) -> str:
        """How the solver's ranks are divided, as the start of a line."""
        return ""

    @property
    def float32_remedy(self) -> str:
        """The library's first protocol sent float32. Behind a wrapper the solver may not be the cause."""
        return "" if self.config.wrapper else REBUILD

    def c_macros(self) -> Mapping[str, int]:
        """The policy can stand in for our library, if nothing in Python lay between it and the solver."""
        return {"OF_SOLVER": not (self.config.wrapper or self.config.base_controller)}


class Solver(_LinkedSolver):
    """A program that --env-command starts once for each simulator."""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Whether there is a command."""
        return config.env_command is not None

    def check(self, *, dry: bool = False) -> None:
        """Also look for the program."""
        super().check(dry=dry)
        check_command(self._command)

    def warn_of_changes(self, run: Path, trained: EnvironmentConfig) -> None:
        """Compare only the arguments: the program's path varies with the working folder and the build."""
        before = trained.env_command
        if before and words_of(before)[1:] != words_of(self._command)[1:]:
            log.warning(
                "--env-command: its arguments differ from the run's, so the environment may too; the run had %r", before
            )

    @property
    def _command(self) -> str:
        return str(self.config.env_command)


class MpiSolver(_LinkedSolver):
    """A program that the job's launcher has started beside gala-mpi. Its ranks are divided among the simulators."""

    starts_programs = False
    calls_mpi = True
    can_be_remade = False
    restart_advice = "MPI cannot restart a solver's ranks, so --max-env-restarts covers only values that are not finite"
    evaluation_simulators = 1

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Whether a solver is named, but no command starts it."""
        return config.env == SOLVER and config.env_command is None

    def default_settings(self) -> dict[str, Any]:
        """Each rank's share of the solver's ranks is one instance."""
        return {"simulators": 1}

    def check(self, *, dry: bool = False) -> None:
        """Also refuse a job without the solver's ranks."""
        super().check(dry=dry)
        if solver_env.launched is None and not dry:
            remedy = "give --env-command ./solver, or launch it in this job: mpirun -n 4 gala-mpi ... : -n 16 ./solver"
            raise ConfigError.because("env", f"the environment is a solver, but none is given; {remedy}")
        if workers := self.config.workers:
            raise ConfigError("workers", workers, "0 with an MPI solver: its instances already run in parallel")

    def check_condition(self, condition: Condition) -> None:
        """The launcher has given the solver its arguments."""
        if condition.changes:
            raise condition.refusal("a solver that is launched beside gala-mpi cannot get arguments; use --env-command")

    def after_close(self, clean_up: Callable[[], object]) -> None:
        """The solver's ranks use their folders until the end of the job."""
        if solver_env.launched:
            solver_env.launched.after_close.append(clean_up)
        else:
            clean_up()

    def reserve_for_evaluation(self, evaluators: int) -> None:
        """Set instances aside: one of training would lose its episode."""
        if solver_env.launched and evaluators:
            solver_env.launched.reserve(self.config.simulators, evaluators)

    def _division(self, ranks: int, evaluators: int) -> str:
        if solver_env.launched is None:
            return ""
        reserved = f" and {evaluators} for evaluation" if evaluators else ""
        each = f"of {solver_env.launched.ranks_of_each()} rank(s) each"
        return f"{ranks * self.config.simulators} instance(s) for training{reserved}, {each}; "

    def outside_processes(self, site: Site) -> list[int]:
        """The solver's ranks are the launcher's children. Their output goes into the folders of their instances."""
        with contextlib.suppress(OSError):
            return writers_in({site.instance(number).folder.resolve() for number in range(self.config.simulators)})
        return []
