"""What nodes tell each other once per round: its encoding, its checks, and how parents merge it.

`hierfl.link` carries the messages and defines the frames of each step; `hierfl.rounds` decides when
a message is sent. The modules of this package send nothing.

- `messages`: the requests and replies of a round, such as `Base` and `Report`, as Flower records.
- `vectors`: a model as float32 bytes, and its hash.
- `placement`: which device is at which edge in a round, if devices can move.
- `sample_weights`: the limit on the number of samples that a child can claim as its weight.
- `evaluation_sums`, `baseline_sums` and `adaptation_sums`: the sums of metrics that devices report
  and parents add up, for the global model, for trivial baselines, and for models after `adapt`.
- `group_kinds`: the kinds of groups that devices hold out for validation.
- `quantities`: the numbers that an algorithm logs, and their means over nodes.
- `privacy_history`: the counts of noisy gradients from which a spent privacy budget follows.
- `model_warnings`: the devices' warnings about a user's model.
- `typed_json`: the validation of a peer's JSON against type annotations.
"""

from hierfl.migrate.module_names import locate_stored_modules

__path__.append(locate_stored_modules(__name__))
