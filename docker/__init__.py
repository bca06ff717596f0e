"""Programs of the Docker image. This file keeps the `docker` library, which MLflow installs, from shadowing them in tests."""
