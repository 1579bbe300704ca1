"""The tasks make and undo moves on the board, and count the nodes that they visit."""

from multiprocessing import Pool

LINES = [(0, 1, 2), (3, 4, 5), (6, 7, 8), (0, 3, 6), (1, 4, 7), (2, 5, 8), (0, 4, 8), (2, 4, 6)]


class Board:
    def __init__(self, cells):
        self.cells = list(cells)
        self.nodes = 0

    def moves(self):
        return [i for i, cell in enumerate(self.cells) if cell == "."]

    def won(self, player):
        return any(all(self.cells[i] == player for i in line) for line in LINES)


def score(board, move, player):
    board.nodes += 1
    board.cells[move] = player
    if board.won(player):
        value = 1
    else:
        other = "O" if player == "X" else "X"
        value = -max((score(board, reply, other) for reply in board.moves()), default=0)
    board.cells[move] = "."
    return value


if __name__ == "__main__":
    board = Board("XO..X...O")
    moves = board.moves()
    with Pool() as pool:
        values = pool.starmap(score, [(board, move, "X") for move in moves])
    best = moves[values.index(max(values))]
    board.cells[best] = "X"
    for row in range(0, 9, 3):
        print(" ".join(board.cells[row : row + 3]))
    print("replies:", board.moves())
