//! Rollouts in a simulated mesh: the real state and supervisor, made-up calls.

mod ca;
mod drain;
mod gates;
mod mesh;
mod start;
mod steps;
