"""`make test-image`: build deploy/Dockerfile, and run the image as deploy/README.md says."""
