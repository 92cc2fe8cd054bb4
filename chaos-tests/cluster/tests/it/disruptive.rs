//! Tests that disturb the zone control plane or the API server, so that no other test can run beside them.
mod api_server;
mod outage;
mod reinstall;
mod restarts;
mod webhooks;
