//! Links with distance.
