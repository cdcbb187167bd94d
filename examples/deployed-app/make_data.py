"""Write scikit-learn's digits to data/NAME: one office has the even ones, the other the odd."""

import json
from pathlib import Path

from sklearn.datasets import load_digits

images, digits = load_digits(return_X_y=True)
for remainder, office in enumerate(["harbour", "hill"]):
    folder = Path("data", office)
    folder.mkdir(parents=True, exist_ok=True)
    lines = [
        json.dumps({"pixels": (image / 16).tolist(), "digit": int(digit)})
        for image, digit in zip(images, digits, strict=True)
        if digit % 2 == remainder
    ]
    (folder / "scans.jsonl").write_text("\n".join(lines), encoding="utf-8")
    print(f"{folder}: {len(lines)} scans")
