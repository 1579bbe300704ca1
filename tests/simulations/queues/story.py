"""A simulated queue that a test directs step by step. No work ends until `watch.gate` is set."""

import trio
from msgspec.structs import replace

from grid.protocol.job import JobId
from simulations.queues import queue_world
from simulations.scenario import Fault, Job, Scenario

SCRIPT = Job("alone", 1, 1.0, submitter=0, replicas=3, alone_after_s=2.0)
COMMAND = replace(SCRIPT, program="once", is_command=True)


class Story(queue_world.QueueWorld):
    async def submit(self, *numbers):
        for number in numbers or range(len(self.scenario.job)):
            await self.enqueue(number)

    def held(self, host, number):
        return host.peer.jobs.hosted_job(JobId(bytes.fromhex(self.by_number[number].id)))

    def sleeps(self, host, number):
        held = self.held(host, number)
        return held is not None and held.closed_replica is not None

    async def ask(self, host, method, number):
        return await host.ask(method, {"job": self.by_number[number].id})

    async def reach(self, condition, within_s=60):
        assert await self.until(condition, within_s)

    @property
    def order(self):
        """The jobs that have started, in that order."""
        return list(dict.fromkeys(job for job, _ in self.watch.runs))


def tell(plot, machines, jobs, *, drains=True, plain_links=True):
    """Run `plot` with the world and its hosts. With `drains`, all jobs must then end rightly."""

    class Told(Story):
        async def plot(self):
            await trio.sleep(0.5)
            await plot(self, *self.hosts)

        async def play(self):
            if drains:
                await super().play()
                return
            await self.plot()
            for host in self.hosts:
                await host.kill()

    of = Scenario(
        "story", "", len(machines), machine=(*machines,), job=(*jobs,), plain_links=plain_links
    )
    if not plain_links:
        # No fault is injected. Naming this one only makes it possible to freeze a host.
        of = replace(of, fault=(Fault("suspend"),))
    violations = queue_world.run(of, 1, make=Told).violations
    assert not violations, "\n".join(violations)
