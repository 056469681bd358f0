"""What an exchange between GPUs costs: from device to device, through host memory, and NCCL's all-reduce.

    mpirun -n 2 python benchmarks/speed/device_exchange.py --out device-exchange.json

In each round every rank changes its parameters; then one after the other makes a step of gossip, so that they do not
share the GPU meanwhile. Two times are taken, in rounds of their own: until the step returns, which is what the learner
pays; and for how long the step holds up the stream of the training. Figures are medians over the rounds, and means over
the ranks. NCCL takes one rank on each GPU, and is left out where there are more; its ranks take their step together.
`--dry-run` is for gpu.sh's rehearsal, which supplies a stand-in for the GPU.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from mpi4py import MPI
from torch import nn

import gala_mpi
from gala_mpi.diagnostics.doctor.gpu_checks import assigned_gpu
from gala_mpi.gossip import connections
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.mpi.waiting import wait_until

if TYPE_CHECKING:
    from gala_mpi.gossip.cuda.driver import Device

COMM = MPI.COMM_WORLD
TIMEOUT_S = 60.0


def returned_us(step: Callable[[], object]) -> float:
    """Microseconds until a step returns."""
    begin = time.perf_counter()
    step()
    return 1e6 * (time.perf_counter() - begin)


def held_us(step: Callable[[], object]) -> float:
    """Microseconds for which a step holds up the stream of the training."""
    if not torch.cuda.is_available():
        return returned_us(step)
    begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    # Two milliseconds, in which Python gives the device all the work of the step.
    torch.cuda._sleep(4_000_000)
    begin.record()
    step()
    end.record()
    end.synchronize()
    return 1e3 * begin.elapsed_time(end)


def timed(
    flat: FlatParameters,
    device: Device,
    step: Callable[[], object],
    rounds: int,
    before: Callable[[], object] = lambda: None,
    *,
    together: bool = False,
) -> dict[str, float]:
    """Both times of `step`, each after `before`; of one rank after the other, or of all `together`."""
    found = {}
    for clock in (returned_us, held_us):
        own = []
        for _ in range(rounds + 3):
            before()
            wait_until(device.train(lambda: flat.data.mul_(0.999)), TIMEOUT_S)
            for turn in range(1 if together else COMM.size):
                COMM.Barrier()
                if together or turn == COMM.rank:
                    own.append(clock(step))
            COMM.Barrier()
        # The first rounds pay for what is made once.
        found[clock.__name__] = statistics.mean(COMM.allgather(statistics.median(own[3:])))
    return found


def by_gossip(flat: FlatParameters, device: Device, rounds: int, *, stays: bool) -> dict[str, object]:
    """Of gossip over a ring, whose messages stay on devices or not."""
    connections.exchange_device = lambda _: device
    with gala_mpi.Gossip(flat, COMM, "ring", delivery="device" if stays else "auto") as exchange:
        # What the last step has posted is there before this one, as it is after a rollout.
        found = timed(flat, device, exchange.step, rounds, exchange._traffic.begin)
        mixed = exchange.counters.messages_mixed / (2 * (rounds + 3))
        return {**found, "mixed_a_step": mixed, "ways": sorted(set(exchange.ways.values()))}


def by_nccl(flat: FlatParameters, device: Device, rounds: int) -> dict[str, object]:
    """Of one all-reduce over all ranks."""
    if COMM.size > torch.cuda.device_count():
        return {"left out": f"{COMM.size} ranks on {torch.cuda.device_count()} GPU(s)"}
    if not torch.distributed.is_initialized():
        with socket.socket() as free:
            free.bind(("", 0))
            address = COMM.bcast(f"tcp://{socket.gethostname()}:{free.getsockname()[1]}")
        torch.distributed.init_process_group("nccl", address, rank=COMM.rank, world_size=COMM.size)
    return {**timed(flat, device, lambda: torch.distributed.all_reduce(flat.data), rounds, together=True)}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=int, nargs="+", default=[100_000, 866_000, 1_680_000])
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--dry-run", action="store_true", help="on a CPU, to see whether all of it runs")
    parser.add_argument("--out", type=Path, help="write the raw figures to this JSON file")
    args = parser.parse_args()
    if not (torch.cuda.is_available() or args.dry_run):
        sys.exit("device_exchange.py: error: torch can use no GPU here")
    device = assigned_gpu(COMM.rank)
    if device is None:
        sys.exit("device_exchange.py: error: no NVIDIA GPU; rehearse with gpu.sh --dry-run --only exchange")
    if not args.dry_run:
        torch.cuda.set_device(device.place)
    results: dict[str, dict[str, object]] = {}
    for parameters in args.parameters:
        flat = FlatParameters(nn.ParameterList([nn.Parameter(torch.ones(parameters, device=device.place))]))
        found = results[str(parameters)] = {}
        for name, measure in (
            ("device to device", lambda flat=flat: by_gossip(flat, device, args.rounds, stays=True)),
            ("through host memory", lambda flat=flat: by_gossip(flat, device, args.rounds, stays=False)),
            ("NCCL all-reduce", lambda flat=flat: by_nccl(flat, device, args.rounds)),
        ):
            found[name] = measure()
            if COMM.rank == 0:
                print(f"{parameters:9,}  {name:20}  {found[name]}", flush=True)
                if args.out:
                    settings = {**vars(args), "out": None, "ranks": COMM.size, "gpus": torch.cuda.device_count()}
                    args.out.write_text(json.dumps({"settings": settings, "results": results}, indent=1) + "\n")


if __name__ == "__main__":
    main()
