"""What only the programs, presets and stored runs of earlier releases need."""
