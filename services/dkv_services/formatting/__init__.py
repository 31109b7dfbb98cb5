"""Text and JSON representations that `dkvctl`, the dashboard and export files share."""
