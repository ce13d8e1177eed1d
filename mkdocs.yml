# The manual as a site: `make site`. Paths begin at the top of the checkout; see tools/site_files.py.
site_name: Cursus in Python
site_dir: build/site
strict: true
use_directory_urls: false
hooks: [tools/site_files.py]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  features: [navigation.tabs, navigation.footer, search.highlight, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors of GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Start:
      - Overview: README.md
      - docs/getting-started.md
      - Tutorial: docs/tutorial.md
      - docs/glossary.md
  - Investigate:
      - docs/questions.md
      - docs/database.md
      - docs/browsing.md
      - docs/evidence.md
      - docs/regression-cases.md
      - docs/fleet.md
  - Operate:
      - docs/running-a-broker.md
      - docs/configuration.md
      - On a server: deploy/README.md
      - docs/groups-and-offsets.md
      - SECURITY.md
      - docs/durability.md
      - docs/backup.md
      - docs/upgrading.md
      - docs/older-databases.md
  - Recover:
      - Runbook: docs/runbook.md
      - docs/salvage.md
      - docs/recovery-contract.md
      - docs/older-releases.md
      - docs/later-releases.md
  - Program:
      - docs/client.md
      - docs/events.md
      - docs/testing-applications.md
      - docs/shell.md
      - docs/coming-from-cursus-client.md
      - docs/embedding.md
  - Reference:
      - docs/commands.md
      - docs/broker-reference.md
      - docs/findings.md
      - docs/refusals.md
      - docs/protocol.md
      - docs/schema.md
      - docs/queries.md
      - docs/verdict-json.md
      - docs/salvage-reference.md
      - docs/performance.md
      - docs/compatibility.md
      - CHANGELOG.md
  - Internals:
      - CONTRIBUTING.md
      - docs/design.md
      - docs/testing.md
      - Specification:
          - Overview and decisions: docs/spec/README.md
          - Operator's procedure: docs/spec/runbook.md
          - Segments: docs/spec/segments.md
          - Manifest: docs/spec/manifest.md
          - Consumer metadata: docs/spec/consumer-metadata.md
          - Journal: docs/spec/journal.md
          - Wire v2: docs/spec/wire-v2.md
          - Broker: docs/spec/broker.md
          - Older formats: docs/spec/older-generations.md
          - Later formats: docs/spec/later-generations.md
