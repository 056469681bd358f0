#!/bin/sh
# Advances a leaking tank by one period: from its level in restart.txt and the pump's share in input.txt.
set -e
cat restart.txt input.txt | LC_ALL=C awk '
    NR == 1 { level = $1 }
    NR == 2 { level += 0.4 * $1 - 0.2 * sqrt(level); printf "%.12g\n", (level > 0 ? level : 0) }' > output.txt
cp output.txt restart.txt
