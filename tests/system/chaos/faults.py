"""The faults of a chaos run: killed, paused, cut-off and damaged nodes, drawn from a seed.

Every second fault hits the leader. A fault comes only while enough operations are acknowledged,
because it would prove nothing otherwise.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

from tests.support.processes.disk import STORES
from tests.system.chaos.lab import Lab
from tests.system.chaos.load import Load, now_us

KINDS = ("kill", "pause", "partition", "disk", "corruption")
_MIXED = ("kill", "pause", "partition", "disk")


class Faults:
    """Injects faults.

    `told` has a sentence for each, `rates` the acknowledged operations per second before it.
    """

    def __init__(self, lab: Lab, load: Load, rng: Random, seconds: float) -> None:
        self._lab = lab
        self._load = load
        self._rng = rng
        self._end = asyncio.get_running_loop().time() + seconds
        self._began = now_us()
        self._led = ""  # the leader before the fault
        self.told: list[str] = []
        self.rates: list[int] = []
        self._do: dict[str, Callable[[], Awaitable[str]]] = {
            "kill": self._kill,
            "pause": self._pause,
            "partition": self._partition,
            "disk": self._fill,
            "corruption": self._damage,
        }

    async def run(self, kind: str) -> None:
        while not self.rates or self._left() > 0:
            rate = await self._load.flows()
            self.rates.append(rate)
            begun = now_us()
            which = self._rng.choice(_MIXED) if kind == "mix" else kind
            words = await self._do[which]()
            await self._settle()
            await self._load.flows()
            self._tell(begun, rate, words)
        await self._start_damaged_again()

    # -- time ------------------------------------------------------------------------------------
    def _left(self) -> float:
        return self._end - asyncio.get_running_loop().time()

    async def _hold(self, least_s: float, most_s: float) -> float:
        """Let a fault last for a while.

        Returns the seconds. Half of the remaining time is left for more faults.
        """
        longest = max(least_s, min(most_s, self._left() / 2))
        span = self._rng.uniform(least_s, longest)
        await asyncio.sleep(span)
        return span

    async def _settle(self) -> None:
        """Start the nodes that a full disk has ended. An ending of any other node is a failure."""
        for name in self._lab.account():
            self._lab.start(name)
        await asyncio.sleep(self._rng.uniform(0.2, 0.8))

    def _tell(self, begun: int, rate: int, words: str) -> None:
        silence = self._load.longest_silence(begun) / 1e6
        at = (begun - self._began) / 1e6
        led = f" (led by {self._led})" if self._led else ""
        self._led = ""
        self.told.append(f"{at:6.1f} s, {rate:4d}/s{led}: {words}; no write for {silence:.2f} s")

    # -- victims ---------------------------------------------------------------------------------
    async def _victim(self) -> str:
        """A node for the next fault: every second time the leader."""
        self._led = leader = await asyncio.to_thread(self._lab.leader)
        if self._rng.random() < 0.5:
            return leader
        return self._rng.choice([n for n in self._lab.processes if n != leader] or [leader])

    # -- kinds -----------------------------------------------------------------------------------
    async def _kill(self) -> str:
        """Kill one, two or all nodes at once with SIGKILL."""
        rng = self._rng
        up = sorted(self._lab.processes)
        victims = [await self._victim()]
        more = rng.choice((0, 0, 0, 1, len(up)))
        victims += rng.sample([n for n in up if n not in victims], min(more, len(up) - 1))
        for name in victims:
            self._lab.kill(name)
        span = await self._hold(0.0, 3.0)
        self._lab.start(*victims)
        return f"{' '.join(victims)} killed, started after {span:.1f} s"

    async def _pause(self) -> str:
        """Stop a node with SIGSTOP and continue it with SIGCONT.

        Its clock goes on, and it notices nothing.
        """
        victims = [await self._victim()]
        if self._rng.random() < 0.2:
            victims.append(self._rng.choice([n for n in self._lab.processes if n not in victims]))
        for name in victims:
            self._lab.pause(name)
        span = await self._hold(0.1, 10.0)
        for name in victims:
            self._lab.resume(name)
        return f"{' '.join(victims)} paused for {span:.1f} s"

    async def _partition(self) -> str:
        styles = (*[self._isolate] * 3, self._one_way, self._bridge, self._ring)
        style = self._rng.choice(styles)
        words = style(await self._victim())
        span = await self._hold(0.3, 6.0)
        self._lab.network.heal()
        return f"{words} for {span:.1f} s"

    def _others(self, name: str) -> list[str]:
        return [other for other in self._lab.names if other != name]

    def _isolate(self, name: str) -> str:
        """Cut a node off from the others. Clients may still reach it."""
        for other in self._others(name):
            self._lab.network.cut(name, other)
        if self._rng.random() < 0.3:
            self._lab.network.drop_incoming(name, "clients")
            return f"{name} alone, deaf to clients too,"
        return f"{name} alone"

    def _one_way(self, name: str) -> str:
        hears = self._rng.random() < 0.5
        for other in self._others(name):
            self._lab.network.drop_incoming(*((other, name) if hears else (name, other)))
        return f"{name} {'not heard' if hears else 'deaf'}"

    def _bridge(self, name: str) -> str:
        """Split the others into two halves that cannot reach each other.

        Only this node reaches both.
        """
        rest = self._others(name)
        self._rng.shuffle(rest)
        half = len(rest) // 2
        for one in rest[:half]:
            for two in rest[half:]:
                self._lab.network.cut(one, two)
        return f"{' '.join(rest[:half])} from {' '.join(rest[half:])}, {name} sees both,"

    def _ring(self, _name: str) -> str:
        """Let each node hear two neighbours only: with five nodes, no two hear the same majority.

        With three nodes, each does not hear one other.
        """
        names = list(self._lab.names)
        self._rng.shuffle(names)
        for i, name in enumerate(names):
            if len(names) > 3:
                for j in range(2, len(names) - 1):
                    self._lab.network.drop_incoming(name, names[(i + j) % len(names)])
            else:
                self._lab.network.drop_incoming(name, names[(i + 1) % 3])
        return f"a ring of {' '.join(names)}"

    async def _fill(self) -> str:
        """Fill one disk or two: completely, or so that space is only low or critical."""
        victims = [await self._victim()]
        if self._rng.random() < 0.3:
            victims.append(self._rng.choice(self._others(victims[0])))
        disks = [self._lab.disks[name] for name in victims]
        leave = self._rng.choice((0, 4096, disks[0].size // 120, disks[0].size // 30))
        self._lab.filled.update(victims)
        for disk in disks:
            disk.fill(leave)
        span = await self._hold(0.5, 4.0)
        for disk in disks:
            disk.free()
        ended = self._lab.account()
        self._lab.start(*ended) if ended else None
        words = f", which ended {' '.join(ended)}" if ended else ""
        return f"disk of {' '.join(victims)} full but {leave} bytes for {span:.1f} s{words}"

    async def _damage(self) -> str:
        """Damage one store of a node, of at most two nodes per run, so that a majority stays sound.

        In between, sound nodes are killed.
        """
        lab = self._lab
        rng = self._rng
        able = [n for n in sorted(lab.processes) if n in lab.damaged or len(lab.damaged) < 2]
        name = rng.choice(able) if able else ""
        if not name or (lab.damaged and rng.random() < 0.5):
            return await self._kill_sound()
        running = rng.random() < 0.5
        if not running:
            lab.kill(name)
        store = lab.damaged.setdefault(name, rng.choice(STORES))
        done = lab.disks[name].corrupt(store, rng)
        words = f"{name}, {'running' if running else 'killed'}: {done}"
        if not running:
            lab.start(name)
        await self._hold(1.0, 4.0)
        return f"{words}; {await self._again(name, restart=running)}"

    async def _again(self, name: str, *, restart: bool) -> str:
        """Restart a damaged node that went on running, every second time.

        Returns how it ended, if it did.
        """
        self._lab.account()
        if restart and name in self._lab.processes and self._rng.random() < 0.5:
            self._lab.kill(name)
            self._lab.start(name)
            await self._hold(1.0, 3.0)
            self._lab.account()
        return self._lab.out.get(name, "it runs")

    async def _start_damaged_again(self) -> None:
        """Restart the damaged nodes that still run, so that each checks its files once more."""
        again = [name for name in self._lab.damaged if name in self._lab.processes]
        for name in again:
            self._lab.kill(name)
        self._lab.account()
        self._lab.start(*again) if again else None

    async def _kill_sound(self) -> str:
        name = self._rng.choice([n for n in self._lab.names if n not in self._lab.damaged])
        self._lab.kill(name)
        span = await self._hold(0.0, 2.0)
        self._lab.start(name)
        return f"{name} killed, started after {span:.1f} s"
