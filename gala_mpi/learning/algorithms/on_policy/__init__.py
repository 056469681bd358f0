"""What actor-critics share that learn from fresh rollouts."""
