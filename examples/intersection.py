"""The traffic light of one intersection, simulated by SUMO: `pip install sumo-rl libsumo eclipse-sumo`.

    export PYTHONPATH=examples
    mpirun -n 4 gala-mpi train --env intersection:make --simulators 1 --gamma 0.9 --total-steps 4_800

libsumo runs one simulation in a process. For more simulators on a rank, give it as many --workers.
"""

import os
from pathlib import Path
from typing import Any


def make() -> Any:
    """Five minutes of sumo-rl's smallest scenario. Each step lasts 5 s, and costs the number of halted vehicles."""
    import sumo

    # sumo-rl reads both when it is imported.
    os.environ.update(SUMO_HOME=sumo.SUMO_HOME, LIBSUMO_AS_TRACI="quiet")
    import sumo_rl

    scenario = Path(sumo_rl.__file__).parent / "nets" / "single-intersection" / "single-intersection"
    files = f"{scenario}.net.xml", f"{scenario}.rou.xml"
    return sumo_rl.SumoEnvironment(*files, single_agent=True, num_seconds=300, reward_fn="queue", sumo_warnings=False)
