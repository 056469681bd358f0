"""Messages in GPU memory."""
