"""Changes the code, so that the image is built again."""

import releases

WEIGHT = 2
choose = releases.choose_defect


def run(team, defect="none"):
    releases.release(team, releases.next_version, defect)
