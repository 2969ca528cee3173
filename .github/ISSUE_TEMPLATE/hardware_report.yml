name: Hardware report
description: What `doctor` found on your GPUs or TPUs, whether or not all went well.
body:
  - type: textarea
    id: doctor
    attributes:
      label: The file of `crossover-jax doctor --report doctor.md`
      description: On a cluster, run it in every process. The file has no host names, addresses or paths.
    validations:
      required: true
  - type: input
    id: network
    attributes:
      label: The network between your hosts
      placeholder: AWS without EFA, 50 Gbit/s
