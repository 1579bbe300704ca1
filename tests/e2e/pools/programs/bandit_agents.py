"""The tasks train each agent's value estimates and pull counts."""

import argparse
import random
from functools import partial
from multiprocessing import Pool


class Agent:
    def __init__(self, epsilon, arms):
        self.epsilon = epsilon
        self.values = [0.0] * arms
        self.pulls = [0] * arms

    def __str__(self):
        return f"epsilon-greedy({self.epsilon})"

    def learn(self, arm, reward):
        self.pulls[arm] += 1
        self.values[arm] += (reward - self.values[arm]) / self.pulls[arm]


def run_episode(agent, args):
    rng, total = random.Random(args.seed), 0
    for _ in range(args.steps):
        greedy = agent.values.index(max(agent.values))
        arm = rng.randrange(len(args.odds)) if rng.random() < agent.epsilon else greedy
        reward = rng.random() < args.odds[arm]
        agent.learn(arm, reward)
        total += reward
    return total


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--odds", type=float, nargs="+", default=[0.2, 0.5, 0.7])
    args = parser.parse_args([])
    agents = [Agent(epsilon, len(args.odds)) for epsilon in (0.0, 0.1, 0.5)]
    with Pool() as pool:
        rewards = pool.map(partial(run_episode, args=args), agents)
    for agent, reward in zip(agents, rewards, strict=True):
        print(f"{agent}: {reward / args.steps:.3f} per step")
