# /// script
# dependencies = ["pillow"]
# ///
"""Make a thumbnail of each photo in a folder, and one sheet of them all.

    grid submit thumbnails.py    # on all machines of the grid
    grid run thumbnails.py       # on this machine alone

The photos are NASA's (astronaut, galaxies), SpaceX's, Stéfan van der Walt's and Rachel Michetti's:
in the public domain.
"""

from pathlib import Path

from PIL import Image, ImageOps

import grid

SIZE = (96, 96)


def thumbnail(photo):
    target = Path("thumbnails") / photo.name
    target.parent.mkdir(exist_ok=True)
    with Image.open(photo) as image:
        ImageOps.fit(image, SIZE).save(target)
        return target, image.size


photos = sorted(Path("photos").glob("*.jpg"))
sheet = Image.new("RGB", (SIZE[0] * len(photos), SIZE[1]))
for column, (file, size) in enumerate(grid.map(thumbnail, photos)):
    print(f"{file}: {size[0]} x {size[1]}")
    with Image.open(file) as image:
        sheet.paste(image, (SIZE[0] * column, 0))
sheet.save("sheet.png")
