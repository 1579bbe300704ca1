"""Runs one workload on Ray or HyperQueue, and prints its `Times` as JSON.

The arguments are the engine's name and a `Plan` as JSON. Both engines listen on all addresses, so
`program.py` starts this module in a network namespace.
"""

from __future__ import annotations

import json
import os
import sys
import time

import psutil

from benchmarks.many_slots.meter import TASK_S, Plan, Times, measure, processor_s
from benchmarks.rivals.engines.ray import ADDRESS, NODES_READY_S, STORE_MANY_BYTES, import_ray


def on_ray(plan: Plan) -> Times:
    """Measure Ray. Its script assigns the tasks, so it counts as the leader with the head node."""
    ray = import_ray()
    from ray.cluster_utils import Cluster

    @ray.remote
    def identify() -> int:
        time.sleep(1)
        return os.getpid()

    @ray.remote
    def task(number: int, seconds: float = TASK_S[plan.workload]) -> int:
        if not seconds:
            raise ValueError(number)
        time.sleep(seconds)
        return number

    def work() -> None:
        for number, result in enumerate([task.remote(each) for each in range(plan.tasks)]):
            try:
                answer = ray.get(result)
            except ray.exceptions.RayTaskError as error:
                answer = error.cause.args[0]
            assert answer == number

    options = {"object_store_memory": STORE_MANY_BYTES, "node_ip_address": ADDRESS}
    cluster, slots = Cluster(), plan.helpers * plan.slots
    try:
        head = cluster.add_node(num_cpus=0, include_dashboard=False, **options)
        nodes = [
            cluster.add_node(wait=False, num_cpus=plan.slots, **options)
            for _ in range(plan.helpers)
        ]
        cluster.wait_for_nodes(timeout=NODES_READY_S)
        ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
        while len({*ray.get([identify.remote() for _ in range(2 * slots)])}) < slots:
            pass
        leader = [os.getpid(), *(process.pid for _, process in head.live_processes())]
        helpers = [process.pid for node in nodes for _, process in node.live_processes()]
        return measure(work, lambda: processor_s(leader), lambda: processor_s(helpers))
    finally:
        ray.shutdown()
        cluster.shutdown()


def on_hyperqueue(plan: Plan) -> Times:
    """Measure HyperQueue, whose server and workers are threads of this process."""
    from hyperqueue import Job, LocalCluster
    from hyperqueue.cluster import WorkerConfig

    process = psutil.Process()
    with LocalCluster() as cluster:
        client = cluster.client()
        server = {thread.id for thread in process.threads()}
        for _ in range(plan.helpers):
            cluster.start_worker(WorkerConfig(plan.slots))

        def leader_s() -> float:
            threads = [thread for thread in process.threads() if thread.id in server]
            return sum(thread.user_time + thread.system_time for thread in threads)

        def work(count: int = plan.tasks) -> None:
            job = Job()
            for _ in range(count):
                job.program(["sleep", str(TASK_S[plan.workload])], stdout=None, stderr=None)
            client.wait_for_jobs([client.submit(job)])

        work(plan.helpers * plan.slots)
        return measure(work, leader_s, lambda: processor_s([process.pid]) - leader_s())


if __name__ == "__main__":
    run = {"ray": on_ray, "hyperqueue": on_hyperqueue}[sys.argv[1]]
    print(json.dumps(run(Plan(*json.loads(sys.argv[2])))))
