"""When a device of repeated runs trains alone."""

from hierfl.config import load_config
from hierfl.runs.alone_record import plan_alone_comparison, save_alone_record


def test_the_comparison_is_repeated_only_when_its_answer_may_have_changed(tmp_path):
    folder = tmp_path / "pi.model"
    config = load_config(None, ["repeat={every: 24h}"])

    def is_due(model, samples=100, config=config):
        record = plan_alone_comparison(config, folder, samples, str(model))
        save_alone_record(folder, record)
        return record.is_comparison_due

    assert [night for night in range(21) if is_due(night)] == [0, 10, 20]
    assert is_due(20), "a restart gives the same result"
    assert not is_due(21, 199) and is_due(22, 200)
    save_alone_record(folder, None)
    assert is_due(23)
    assert is_due(24, config=config.model_copy(update={"seed": 77}))
