"""mpirun -n 3 python tests/support/programs/stress_device.py --updates 2000

Gossip from device to device (see `on_device`). The stand-in does all work late, the training's too, and copies in two
halves. Each rank fills its parameters with a number of its own before each step. After it each of them must be the mean
of that number and of those that belong to the messages that were mixed, and the distance to each what they were apart.
So a message that is torn, or not that of its header, shows.

Rank 0 prints the numbers of messages that were mixed and dropped. The first violation aborts the job with exit code 1.
"""

from __future__ import annotations

import argparse
import faulthandler
import json
import math
import random
import sys
import time
from dataclasses import replace

import torch
from mpi4py import MPI
from on_device import own_device
from torch import nn

import gala_mpi
from gala_mpi.gossip import connections
from gala_mpi.gossip.cuda import device_traffic
from gala_mpi.gossip.cuda.device_traffic import DeviceTraffic
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.mpi.waiting import wait_until

PARAMETERS = 3000


class PublishesTooEarly(DeviceTraffic):
    """Wrong: publishes a message that the device has not copied yet."""

    def _give_away(self, *arguments: object) -> None:
        super()._give_away(*arguments)
        self._post = replace(self._post, done=lambda: True)
        self.publish()


class GivesBackTooEarly(DeviceTraffic):
    """Wrong: gives a slot back that the device has not read yet."""

    def _end_mix(self) -> None:
        self._mix = replace(self._mix, done=lambda: True)
        super()._end_mix()


BROKEN = {kind.__name__: kind for kind in (PublishesTooEarly, GivesBackTooEarly)}


# After so many updates numbers come again: each type of the wire holds them all.
CYCLE = {"float32": 2**20, "bfloat16": 2**5}
# Of a mean that is right; those that are wrong are off by more than 1.
ROUNDING = 0.1


def number(rank: int, update: int, wire: str) -> float:
    """What a rank fills its parameters with."""
    return float(update % CYCLE[wire] * 8 + rank)


def abort(violation: str) -> None:
    print(f"violated: {violation}", file=sys.stderr, flush=True)
    time.sleep(0.5)  # the launcher may drop what it has not forwarded yet
    MPI.COMM_WORLD.Abort(1)


class Check:
    """Compares parameters with what they should be, as a part of the training's work; keeps the first difference."""

    def __init__(self, place: torch.device) -> None:
        # How many were wrong; the first of them; what was expected; the update.
        self._found = torch.zeros(4, device=place)

    def __call__(self, values: torch.Tensor, expected: float, update: int) -> None:
        # Nothing here may wait for a GPU.
        wrong = (values - expected).abs() > ROUNDING
        first = values.index_select(0, wrong.int().argmax().reshape(1))[0]
        now = torch.stack(
            [wrong.sum().float(), first, torch.full_like(first, expected), torch.full_like(first, update)]
        )
        self._found.copy_(torch.where((self._found[0] == 0) & wrong.any(), now, self._found))

    def end(self) -> None:
        """Abort the job if there was a difference. The device must be through with its work."""
        number, first, expected, update = self._found.tolist()
        if number:
            abort(f"{number:g} are {first:g}, not {expected:g}, at update {update:g}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--updates", type=int, default=2000)
    parser.add_argument("--topology", choices=("ring", "complete"), default="ring")
    parser.add_argument("--wire", choices=CYCLE, default="float32")
    parser.add_argument("--way", default="device", help="that all messages are expected to take")
    parser.add_argument("--broken", choices=BROKEN, help="a wrong rank")
    arguments = parser.parse_args()
    faulthandler.dump_traceback_later(300, exit=True)
    comm = MPI.COMM_WORLD
    device, chance = own_device(late=True), random.Random(comm.rank)
    connections.exchange_device = lambda flat: device
    if arguments.broken:
        device_traffic.DeviceTraffic = BROKEN[arguments.broken]
    flat = FlatParameters(nn.ParameterList([nn.Parameter(torch.zeros(PARAMETERS, device=device.place))]))
    check = Check(device.place)
    with gala_mpi.Gossip(flat, comm, arguments.topology, wire=arguments.wire, delivery="device") as exchange:
        assert set(exchange.ways.values()) == {arguments.way}, exchange.ways
        neighbours = exchange.in_neighbours
        update, met, apart = 0, None, dict.fromkeys(neighbours, math.nan)
        # Who ends sooner than the others would have them hear of somebody else.
        while met is None or not met.Test():
            update += 1
            if update == arguments.updates:
                met = comm.Ibarrier()
            own = number(comm.rank, update, arguments.wire)
            device.train(lambda own=own: flat.data.fill_(own))
            exchange.step()
            # Of the mix before, as a device tells it late; a wrong rank may not have waited for it.
            for neighbour in [] if arguments.broken else neighbours:
                known, told = apart[neighbour], neighbour.distance
                if not math.isnan(known) and not math.isclose(told, known, rel_tol=1e-4):
                    abort(f"a message of rank {neighbour.rank} is {told:g} away, not {known:g}, before update {update}")
            expected = own
            for neighbour in neighbours:
                if neighbour.staleness == 0:
                    other = number(neighbour.rank, neighbour.update, arguments.wire)
                    expected += (other - own) / (len(neighbours) + 1)
                    apart[neighbour] = math.sqrt(PARAMETERS) * abs(own - other)
            done = device.train(lambda e=expected, u=update: check(flat.data, e, u))
            if update % 100 == 0 and wait_until(done, 60):
                check.end()
            if chance.random() < 0.5:
                time.sleep(chance.random() * 1e-3)
                exchange.publish()
        comm.Barrier()
        assert wait_until(done, 60)
        check.end()
        assert exchange.counters.messages_sent >= update - 1
        counters = exchange.counters
        totals = comm.gather((counters.messages_mixed, counters.messages_dropped))
        if comm.rank == 0:
            mixed, dropped = map(sum, zip(*totals, strict=True))
            print(json.dumps({"mixed": mixed, "dropped": dropped}), flush=True)


if __name__ == "__main__":
    main()
