"""Pretrained transformers learn from which package of Python's library a text is."""

import sysconfig
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch import nn
from torch.utils.data import TensorDataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import hierfl

PACKAGES = ("asyncio", "email", "logging", "xml")
LENGTH = 32  # tokens


class Scores(nn.Module):
    """A classifier that returns a tensor."""

    def __init__(self, classifier):
        super().__init__()
        self.classifier = classifier

    def forward(self, tokens):
        return self.classifier(input_ids=tokens).logits


class MiniLM(hierfl.Classification):
    """A small language model with a new last layer; `name` can select any BERT."""

    name = "sentence-transformers/all-MiniLM-L6-v2"

    def load(self, node):
        tokenizer = AutoTokenizer.from_pretrained(self.name, model_max_length=int(1e9))
        texts, labels = [], []
        for label, package in enumerate(PACKAGES):
            files = sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py"))
            tokens = tokenizer("\n".join(map(Path.read_text, files)), add_special_tokens=False)
            found = torch.tensor(tokens["input_ids"])
            texts.append(found[: len(found) // LENGTH * LENGTH].view(-1, LENGTH))
            labels.append(torch.full((len(texts[-1]),), label))
        return hierfl.Data(train=TensorDataset(torch.cat(texts), torch.cat(labels)))

    def build(self, facts):
        return Scores(self.pretrained())

    def pretrained(self):
        return AutoModelForSequenceClassification.from_pretrained(
            self.name, num_labels=len(PACKAGES)
        )


class Adapters(MiniLM):
    """LoRA (arXiv 2106.09685): the pretrained weights stay, and small matrices are trained."""

    def build(self, facts):
        return Scores(get_peft_model(self.pretrained(), LoraConfig(r=8, task_type="SEQ_CLS")))


class DistilBERT(MiniLM):
    """A larger language model."""

    name = "distilbert/distilbert-base-uncased"
