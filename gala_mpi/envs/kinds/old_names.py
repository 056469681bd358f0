"""The former members of `Kind`, until their callers have moved."""

import logging
from typing import Any


def old_member(kind: Any, name: str) -> Any:
    """Return one."""
    if name.startswith("_") or name in ("config", "traits"):
        raise AttributeError(name)
    from gala_mpi.envs.kinds import kind as module
    from gala_mpi.envs.kinds.registry import canonical_name
    from gala_mpi.envs.pictures import rendered_view

    t = kind.traits
    config = kind.config

    def warn(texts: Any) -> None:
        for text in filter(None, texts):
            logging.getLogger(__name__).warning("%s", text)

    def check_transitions() -> None:
        from gala_mpi.errors import ConfigError

        if t.preprocessing:
            raise ConfigError.because("record_transitions", "not available for ALE/ ids; leave it out")

    methods: dict[str, Any] = {
        "canonical_settings": kind.derive_settings,
        "limit_settings": lambda: kind.derive_settings(config.env),
        "canonical_name": lambda env: canonical_name(env, config.env),
        "check_ranks": lambda: None,
        "check_transitions": check_transitions,
        "warn_of_settings": lambda: warn(kind.warnings()),
        "training_conditions": lambda: module.training_conditions(kind),
        "was_trained_in": lambda one, run, trained: kind.stored_in(run).had_condition(one, trained),
        "network_threads": lambda cores: cores if t.preprocessing else 1,
        "reserve_for_evaluation": lambda n: kind.pool and kind.pool.reserve(config.simulators, n),
        "rules": lambda: dict(kind.describe().rules),
        "longest_episode": lambda: kind.describe().longest_episode,
        "reward_threshold": lambda: kind.describe().reward_threshold,
        "known_reward": lambda: kind.describe().known_reward,
        "work_of": lambda n: (n * t.frames_per_step, "frames") if t.frames_per_step else (n, "steps"),
        "view": rendered_view,
        "outside_processes": lambda site: kind.pool.local_processes() if kind.pool else [],
        "store": lambda run: kind.stored_in(run).write(),
        "check_resume": lambda run: kind.stored_in(run).check_resume(),
        "warn_of_changes": lambda run, trained: warn([kind.stored_in(run).describe_changes(trained)]),
        "changed_files": lambda run: config.is_task_file and bool(kind.stored_in(run).describe_changes(config)),
        "observed_means_in": lambda version: version == 1 and config.is_task_file and kind.observes_averages(),
        "export_notes": lambda: [f"the file lacks the preprocessing. {t.preprocessing}"] * bool(t.preprocessing),
        "c_macros": lambda: {"OF_SOLVER": t.is_bare_solver},
        "settings": t.own_settings,
        "chooses_algorithm": t.is_costly,
        "starts_anywhere": not t.is_costly,
        "evaluates_on_own": t.forgets_episodes,
        "evaluation_simulators": None if t.can_be_remade else 1,
    }
    if name in methods:
        return methods[name]
    return getattr(t if hasattr(t, name) else kind.describe(), name)
