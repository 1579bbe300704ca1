"""The tasks update the compartments in each scenario's nested state dictionary."""

from multiprocessing import Pool


def simulate(scenario):
    state = scenario["state"]
    peak = 0.0
    for _ in range(scenario["days"]):
        infected = scenario["beta"] * state["s"] * state["i"]
        recovered = 0.1 * state["i"]
        state["s"] -= infected
        state["i"] += infected - recovered
        peak = max(peak, state["i"])
    return peak


def report(scenarios, peaks):
    for scenario, peak in zip(scenarios, peaks, strict=True):
        print(f"{scenario['name']:<12} beta={scenario['beta']:.2f} peak={peak:.1%}")


def main():
    scenarios = [
        {"name": name, "beta": beta, "days": 200, "state": {"s": 0.99, "i": 0.01}}
        for name, beta in [("baseline", 0.4), ("masks", 0.28), ("lockdown", 0.15)]
    ]
    with Pool(2) as pool:
        peaks = pool.map_async(simulate, scenarios).get()
    report(scenarios, peaks)


if __name__ == "__main__":
    main()
