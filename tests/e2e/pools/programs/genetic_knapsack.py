"""The tasks store a fitness on each individual, which the script then assigns as well."""

import random
from multiprocessing import Pool

ITEMS = [(12, 4), (2, 2), (1, 1), (4, 10), (1, 2), (7, 8), (3, 5), (5, 6)]


class Individual:
    def __init__(self, genes):
        self.genes = genes
        self.fitness = None

    def evaluate(self):
        packed = [item for item, gene in zip(ITEMS, self.genes, strict=True) if gene]
        weight = sum(w for w, _ in packed)
        self.fitness = sum(v for _, v in packed) if weight <= 18 else 0
        return self.fitness


def breed(parents, rng):
    mother, father = rng.sample(parents, 2)
    cut = rng.randrange(1, len(ITEMS))
    genes = mother.genes[:cut] + father.genes[cut:]
    return Individual([gene ^ (rng.random() < 0.1) for gene in genes])


if __name__ == "__main__":
    rng = random.Random(4)
    population = [Individual([rng.randint(0, 1) for _ in ITEMS]) for _ in range(12)]
    with Pool(2) as pool:
        for generation in range(4):
            scores = pool.map(Individual.evaluate, population)
            for individual, score in zip(population, scores, strict=True):
                individual.fitness = score
            population.sort(key=lambda individual: individual.fitness, reverse=True)
            print(generation, population[0].fitness, population[0].genes)
            elite = population[:4]
            population = elite + [breed(elite, rng) for _ in range(8)]
