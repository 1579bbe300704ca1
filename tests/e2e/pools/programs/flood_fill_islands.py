"""The tasks erase the land in their grids while they count islands."""

from multiprocessing import Pool

MAPS = {
    "atoll": [".###.", "#...#", ".###."],
    "strait": ["##..##", "##..##", "#....#", "#.##.#"],
    "mainland": ["####", "###.", "##.."],
}


def sink(cells, row, col):
    if 0 <= row < len(cells) and 0 <= col < len(cells[0]) and cells[row][col] == "#":
        cells[row][col] = "."
        for dr, dc in ((0, 1), (1, 0), (0, -1), (-1, 0)):
            sink(cells, row + dr, col + dc)


def count_islands(cells):
    islands = 0
    for row in range(len(cells)):
        for col in range(len(cells[row])):
            if cells[row][col] == "#":
                islands += 1
                sink(cells, row, col)
    return islands


if __name__ == "__main__":
    charts = {name: [list(row) for row in rows] for name, rows in MAPS.items()}
    with Pool() as pool:
        pending = {name: pool.apply_async(count_islands, (charts[name],)) for name in charts}
        for name, cells in charts.items():
            islands = pending[name].get()
            print(f"{name} ({len(cells)}x{len(cells[0])}): {islands} islands")
