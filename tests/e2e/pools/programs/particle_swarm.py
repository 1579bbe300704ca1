"""The tasks move their particles and return them, and the script replaces the swarm."""

import random
from dataclasses import dataclass
from multiprocessing import Pool


@dataclass
class Particle:
    position: float
    best: float
    velocity: float = 0.0


def cost(x):
    return (x - 1.7) ** 2 + abs(x) / 3


def move(particle, leader, pull):
    particle.velocity *= 0.5
    particle.velocity += pull * (particle.best + leader - 2 * particle.position)
    particle.position += particle.velocity
    particle.best = min(particle.best, particle.position, key=cost)
    return particle


def main():
    rng = random.Random(9)
    swarm = [Particle(x, x) for x in (-8.0, -3.0, 0.0, 4.0, 9.0)]
    with Pool(2) as pool:
        for step in range(5):
            leader = min((particle.best for particle in swarm), key=cost)
            swarm = pool.starmap(move, [(particle, leader, rng.random()) for particle in swarm])
            print(f"step {step}: leader {leader:.4f}")
    print([round(particle.position, 3) for particle in swarm])


if __name__ == "__main__":
    main()
