import sys
from pathlib import Path

from drag import force

print(force(int(Path(sys.argv[1], "speed").read_text())))
