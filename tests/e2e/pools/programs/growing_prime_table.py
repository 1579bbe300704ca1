"""The tasks extend a global list of primes as far as they need it."""

from multiprocessing import Pool

PRIMES = [2, 3]


def primes_up_to(limit):
    candidate = PRIMES[-1]
    while PRIMES[-1] < limit:
        candidate += 2
        if all(candidate % prime for prime in PRIMES):
            PRIMES.append(candidate)
    return [prime for prime in PRIMES if prime <= limit]


def goldbach_pairs(n):
    primes = set(primes_up_to(n))
    return sum(n - prime in primes for prime in primes if prime <= n // 2)


if __name__ == "__main__":
    targets = [28, 100, 256, 500, 840]
    pool = Pool(2)
    result = pool.map_async(goldbach_pairs, targets)
    pool.close()
    pool.join()
    for n, pairs in zip(targets, result.get(), strict=True):
        print(f"{n}: {pairs} pairs from {len(primes_up_to(n))} primes")
