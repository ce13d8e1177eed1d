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
  # Without a column for the table of contents, an output of 100 columns fits.
  features: [navigation.tabs, navigation.footer, toc.integrate, search.highlight, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

extra_css: [docs/site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors of GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Tutorials:
      - Overview: README.md
      - docs/installation.md
      - docs/getting-started.md
      - Which group lost its offsets?: docs/tutorial.md
      - docs/first-broker.md
      - docs/coming-from-kafka.md
  - How-to guides:
      - Investigate:
          - docs/questions.md
          - Databases and notebooks: docs/database.md
          - docs/browsing.md
          - docs/reports.md
          - docs/regression-cases.md
          - docs/fleet.md
      - Operate:
          - Runbook: docs/runbook.md
          - docs/backup.md
          - docs/clean-bootstrap.md
          - docs/running-a-broker.md
          - docs/monitoring.md
          - On a server: deploy/README.md
          - docs/groups-and-offsets.md
          - docs/upgrading.md
      - Write applications:
          - docs/client.md
          - docs/events.md
          - docs/testing-applications.md
          - docs/coming-from-cursus-client.md
  - Explanation:
      - docs/glossary.md
      - docs/salvage.md
      - docs/durability.md
      - docs/design.md
  - Reference:
      - docs/commands.md
      - Inspector:
          - docs/schema.md
          - docs/queries.md
          - docs/findings.md
          - docs/verdict-json.md
          - docs/inspector-reference.md
          - docs/checkable-reports.md
          - docs/browser-reference.md
          - case.json reference: docs/case-reference.md
      - Recovery:
          - docs/recovery-contract.md
          - docs/failures.md
          - docs/rare-repairs.md
          - docs/salvage-reference.md
          - docs/backup-reference.md
      - Broker:
          - docs/configuration.md
          - docs/broker-reference.md
          - docs/limits.md
          - docs/errors.md
          - docs/embedding.md
          - SECURITY.md
      - docs/api.md
      - docs/client-reference.md
      - Versions:
          - docs/compatibility.md
          - docs/older-releases.md
      - docs/performance.md
  - Project:
      - CHANGELOG.md
      - CONTRIBUTING.md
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
