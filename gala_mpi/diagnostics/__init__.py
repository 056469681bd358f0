"""Commands for operators, which no training needs: doctor, bench, topology, watch and status."""
