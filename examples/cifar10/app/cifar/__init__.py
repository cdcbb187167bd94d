"""FedAvg with a ResNet on CIFAR-10."""
