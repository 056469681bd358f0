"""Fast paths for images, as Atari has them: reused activations, sparse frames, bfloat16 and centred gradients."""
