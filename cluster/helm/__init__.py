"""The Helm chart, and the generator of the files that are derived from it or copied into it."""
