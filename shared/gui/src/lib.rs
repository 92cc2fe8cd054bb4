//! The files of the GUI.
