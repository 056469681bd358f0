"""--algorithm auto: `choice` finds the candidates, `probe` tries the simulator, and `rule` decides."""
