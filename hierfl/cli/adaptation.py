"""The command `hierfl adapt`."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

import typer

from hierfl.cli.model_options import PresentCodeOption, print_model_notes
from hierfl.cli.options import OverridesOption, make_out_option
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.quoting import escape_unprintable


def adapt(
    model: Annotated[Path, typer.Argument(metavar="MODEL", help="A run folder or a model folder.")],
    data: Annotated[
        Path, typer.Option(metavar="FOLDER", help="The device's data, in the format of the run's.")
    ],
    out: Annotated[Path, make_out_option("A new folder for the device's model.")],
    sets: OverridesOption = [],  # noqa: B006
    present_code: PresentCodeOption = False,
) -> None:
    """Adapt a trained model to a new device, without a run.

    The common model, an adapted copy and a model trained alone are compared on held-out samples.
    The best one is written.

    Example: hierfl adapt runs/garden --data shed --out shed.model
    """
    from hierfl.runs.model_folder import refuse_existing_model

    refuse_existing_model(out)
    configure_torch()
    from rich.console import Console
    from rich.progress import Progress

    from hierfl.config.dotted_keys import replace_config_values
    from hierfl.learning.adaptation.candidates import CandidateTrainer
    from hierfl.learning.adaptation.chosen_folder import describe_choice, save_chosen_model
    from hierfl.learning.adaptation.new_device import (
        NEW_DEVICE,
        make_new_device_config,
        make_new_device_trainer,
    )
    from hierfl.learning.inference.saved_model import load_chosen_model
    from hierfl.planning.plan import resolve_config
    from hierfl.preflight.adaptation import count_run_gradients
    from hierfl.records.run_models import find_common_model
    from hierfl.runs.model_choice import choose_model
    from hierfl.shipping.exported_files import list_exported_patterns

    choice = choose_model(find_common_model(model), best=True)
    saved = load_chosen_model(choice, present_code)
    print_model_notes(choice, asked_for_best=False, has_name_option=False)
    with saved.code.activate(waits=False) if saved.code else nullcontext():
        config = resolve_config(make_new_device_config(saved.config, data, sets))
        # Only the run's paths tell which files among the code are its devices' data.
        files = list_exported_patterns(saved.config, saved.folder)
        config = replace_config_values(config, {"include_files": files})
        trainer = make_new_device_trainer(saved, config, data)
        gradients = count_run_gradients(config, trainer.model.layout)
        console = Console(stderr=True)
        with Progress(console=console, transient=True, disable=not console.is_terminal) as bar:
            task = bar.add_task("adapting", total=1)
            chosen = CandidateTrainer(
                config,
                NEW_DEVICE,
                trainer,
                gradients,
                lambda share: bar.update(task, completed=share),
            ).choose_model()
        save_chosen_model(out, config, trainer, choice.read_round() or 0, chosen, NEW_DEVICE)
    for line in (*describe_choice("this device", trainer, chosen), f"model: {out}"):
        print(escape_unprintable(line))
