"""The job templates: `command` writes them, and they ask `retry` when to start, wait, requeue or give up."""
