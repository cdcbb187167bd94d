"""Compares one bit with float32 under bit errors, mobility and an attack; see README.md."""

import argparse
import json
from pathlib import Path

import hierfl

ALGORITHMS = {"hier-sgd": "float32", "hier-signsgd": "one bit"}
CONDITIONS = {
    "ideal": [],
    "bit errors": ["channel={kind: errors, bit_error_rate: 0.001}"],
    "mobility": ["mobility={probability: 0.2}"],
    "attack": ["faults={colluding: [east-0, west-0]}"],
}


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/paper"))
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--target", type=float, default=75, help="an accuracy in percent")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    return parser.parse_args()


def format_row(condition, algorithm, result):
    """Return a line of the LaTeX table for an algorithm's entry in table.json."""
    accuracy = result["accuracy"]["topology"]
    costs = result["to_target"]["topology"]
    cells = [condition, ALGORITHMS[algorithm], "--", "--", "--"]
    if accuracy["mean"] is not None:
        cells[2] = f"{100 * accuracy['mean']:.1f}"
    if accuracy["std"] is not None:
        cells[2] += rf" $\pm$ {100 * accuracy['std']:.1f}"
    if costs["target_bytes"] is not None:
        cells[3] = f"{costs['target_wall_s']:.1f}"
        cells[4] = f"{costs['target_bytes'] / 1e6:.2f}"
    return " & ".join(cells) + r" \\"


def main():
    arguments = parse_arguments()
    topology = hierfl.Topology(Path(__file__).with_name("topology.yaml"))
    target = rf"{arguments.target:g}\%"
    lines = [
        r"\begin{tabular}{llrrr}",
        r"\hline",
        rf"condition & ballots & accuracy (\%) & seconds to {target} & MB to {target} \\",
        r"\hline",
    ]
    for condition, settings in CONDITIONS.items():
        print(f"{condition}:", flush=True)
        folder = arguments.out / condition.replace(" ", "-")
        comparison = hierfl.compare(
            topology.replace(*settings, *arguments.set),
            algorithms=list(ALGORITHMS),
            seeds=arguments.seeds,
            out=folder,
            target=f"{arguments.target}%",
        )
        figure = comparison.plot(x="time")
        figure.axes[0].set(title=condition, xscale="log", ylim=(0, 1))
        figure.savefig(folder.with_suffix(".pdf"))
        results = json.loads((folder / "table.json").read_text(encoding="utf-8"))["algorithms"]
        lines += [format_row(condition, name, result) for name, result in results.items()]
    table = "\n".join([*lines, r"\hline", r"\end{tabular}", ""])
    (arguments.out / "table.tex").write_text(table, encoding="utf-8")
    print(f"\n{table}\nresults: {arguments.out}")


if __name__ == "__main__":
    main()
