"""The tasks pop the method from each job's options and fill in a default step count."""

import math
from multiprocessing import Pool


def integrate(job):
    options = job["options"]
    offset = {"left": 0.0, "midpoint": 0.5}[options.pop("method", "midpoint")]
    steps = options.setdefault("steps", 100)
    low, high = job["interval"]
    width = (high - low) / steps
    function = getattr(math, job["function"])
    return job["id"], width * sum(function(low + (i + offset) * width) for i in range(steps))


if __name__ == "__main__":
    jobs = [
        {"id": 1, "function": "sin", "interval": (0, 3), "options": {}},
        {"id": 2, "function": "exp", "interval": (0, 1), "options": {"method": "left"}},
        {"id": 3, "function": "sqrt", "interval": (1, 4), "options": {"steps": 20}},
    ]
    by_id = {job["id"]: job for job in jobs}
    with Pool(2) as pool:
        for job_id, area in sorted(pool.imap_unordered(integrate, jobs)):
            job = by_id[job_id]
            print(f"{job['function']} over {job['interval']} = {area:.5f}")
