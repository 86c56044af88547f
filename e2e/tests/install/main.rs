//! Suites that install Ballast as a user would: with cargo, from packages, with the chart.

mod cargo;
mod chart;
mod packages;
