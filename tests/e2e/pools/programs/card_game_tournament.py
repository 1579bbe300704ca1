"""The tasks shuffle and deal each table's deck and replace the players' hands."""

import random
from collections import Counter
from dataclasses import dataclass, field
from multiprocessing import Pool


@dataclass
class Player:
    name: str
    stands_at: int
    hand: list = field(default_factory=list)


def play(players, deck, seed):
    random.Random(seed).shuffle(deck)
    for player in players:
        player.hand = []
        while sum(player.hand) < player.stands_at:
            player.hand.append(deck.pop())
    standing = [player for player in players if sum(player.hand) <= 21]
    return max(standing, key=lambda player: sum(player.hand)).name if standing else None


if __name__ == "__main__":
    players = [Player("timid", 13), Player("steady", 16), Player("bold", 19)]
    tables = [(players, [min(rank, 10) for rank in range(1, 14)] * 4, seed) for seed in range(24)]
    with Pool(2) as pool:
        wins = Counter(pool.starmap(play, tables))
    for player in sorted(players, key=lambda player: -wins[player.name]):
        print(f"{player.name} stands at {player.stands_at}: {wins[player.name]}/{len(tables)}")
