//! Jobs, their runs and schedules: the state machine (`plan`) of their commands, and the
//! shares of jobs and clients (`share`).

pub mod command;
pub mod plan;
pub mod share;
