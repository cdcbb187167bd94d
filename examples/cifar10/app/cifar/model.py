"""A ResNet of nine layers with BatchNorm, for pictures of 32 x 32 pixels."""

import torch
from torch import nn

PADDING = 4


class RandomCropAndFlip(nn.Module):
    """In training, shifts each picture by up to four pixels, and mirrors half of them.

    This is torchvision's RandomCrop(32, padding=4) and RandomHorizontalFlip, but for a whole batch
    at once, on the model's device.
    """

    def forward(self, pictures):
        count, _, size, _ = pictures.shape
        if self.training:
            rows, columns = torch.randint(2 * PADDING + 1, (2, count, 1)) + torch.arange(size)
            columns = torch.where(torch.rand(count, 1) < 0.5, columns.flip(1), columns)
            padded = nn.functional.pad(pictures, [PADDING] * 4)
            picture_indices = torch.arange(count).view(-1, 1, 1)
            pictures = padded[picture_indices, :, rows[:, :, None], columns[:, None, :]].permute(
                0, 3, 1, 2
            )
        return pictures.contiguous(memory_format=torch.channels_last)  # pooling is faster so


class ResidualBlock(nn.Sequential):
    """Adds the result of two layers to their input."""

    def __init__(self, channels):
        super().__init__(build_layer(channels, channels), build_layer(channels, channels))

    def forward(self, x):
        return x + super().forward(x)


def build_layer(inputs, outputs, pool=False):
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1, bias=False),
        nn.MaxPool2d(2) if pool else nn.Identity(),
        nn.BatchNorm2d(outputs),
        nn.ReLU(),
    )


def build_resnet(width=16):
    """Return a network from standardized pictures [n, 3, 32, 32] to the logits [n, 10]."""
    return nn.Sequential(
        RandomCropAndFlip(),
        build_layer(3, width, pool=True),
        build_layer(width, 2 * width, pool=True),
        ResidualBlock(2 * width),
        build_layer(2 * width, 4 * width, pool=True),
        build_layer(4 * width, 6 * width),
        ResidualBlock(6 * width),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(6 * width, 10),
    )
