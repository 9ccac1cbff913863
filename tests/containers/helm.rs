//! The configurations, probes and hooks of the official Helm chart.
