//! Tests the Helm chart with real Helm, a bare API server, promtool and Lua.

mod argocd;
mod harness;
mod install;
mod monitoring;
mod network;
mod values;
