"""What off-policy algorithms share. A new one subclasses `spec.OffPolicy` and `learner.OffPolicyLearner`.

`algorithm` runs a rank: it steps the simulators through `collection`, shares their transitions and adds them to the
`replay` and its `scales`, and has the learner take as many gradient steps as the `pace` says. `credit` holds what is
owed for transitions that were read from disk.

The spec supplies a `family`, the networks, `make_learner`, and the `settings` that it reads beside those of the replay.
Without a `preset` of its own it gets SAC's.
"""
