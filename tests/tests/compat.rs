//! Needs nothing but a loopback network: every public route, with its exact statuses, headers and
//! bodies, and in `features` each feature at work.
//!
//! These are the responses that clients of SlimFaas (.NET) rely on. A comment that starts with
//! `Differs:` explains each deviation.

mod compat {
    mod fixture;

    mod asynchronous;
    mod calls;
    mod dead_letters;
    mod events;
    mod features;
    mod health;
    mod jobs;
    mod local;
    mod queues;
    mod retries;
    mod status;
    mod stored_events;
    mod unsupported;
    mod wake;
}
