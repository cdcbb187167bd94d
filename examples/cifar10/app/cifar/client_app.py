"""The Flower ClientApp."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from cifar.model import build_resnet
from cifar.task import compute_rate, load_partition, train_round

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    config = context.run_config
    node = context.node_config["partition-id"]
    round_ = message.content["config"]["server-round"]
    samples = load_partition(config["data"], node, context.node_config["num-partitions"])

    net = build_resnet(config["width"]).to(config["device"])
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(
        net.parameters(),
        compute_rate(config, round_),
        momentum=0.9,
        weight_decay=config["weight-decay"],
    )
    loss = train_round(net, optimizer, samples, config, node, round_)

    metrics = MetricRecord({"train_loss": loss, "num-examples": len(samples)})
    content = RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)
