//! Jobs, their runs and schedules: the state machine (`plan`) of their commands.

pub mod command;
pub mod plan;
