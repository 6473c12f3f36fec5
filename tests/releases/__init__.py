"""What was released keeps working. Each release has a folder with its interface and with files that it wrote."""

from pathlib import Path

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/interface.json"))
