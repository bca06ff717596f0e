"""The programs of the Docker image. This file lets tests find them also if the library `docker` is installed, which MLflow needs."""
