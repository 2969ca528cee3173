"""The experiments of the paper on a ResNet, trained by the trainer's own command: `make paper`."""
