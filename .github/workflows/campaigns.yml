# A sample of every long campaign, with a new seed each week. The end of the log has the seed, and
# the command that repeats each failure. Two more jobs run the broker in Docker and in a virtual machine.
name: Campaigns

on:
  schedule:
    - cron: "23 3 * * 1"
  workflow_dispatch:
    inputs:
      seed:
        description: The seed of the sample. Leave it empty for a random one.
        required: false

permissions:
  contents: read

jobs:
  campaigns:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # The same container as in ci.yml.
    container:
      image: python:3.15-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make test-deps
      - run: make campaigns
        env:
          SEED: ${{ inputs.seed }}

  image:
    # Without a container, so that the job can use the runner's Docker.
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Only root can give the configuration to the image's group.
      - run: sudo make test-image ENGINE=docker

  server:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The guest is built from this container's package sources. Copies of its disk need loop devices.
    container:
      image: python:3.15-bookworm
      options: --init --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # It installs the guest's Python, as deploy/README.md does.
      - uses: mamba-org/setup-micromamba@v2
      - run: make test-server
      # No seed repeats a real disk state.
      - if: failure()
        run: tar --sparse --exclude=debian -czf server.tar.gz -C build server
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs-and-failed-states
          path: server.tar.gz
