//! Publishes values on watch channels without waking their receivers needlessly.

use tokio::sync::watch;

/// Sends `value` unless the channel already holds it, and returns whether it did.
pub(crate) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) -> bool {
    sender.send_if_modified(|current| replace_if_changed(current, value))
}

/// Stores `value`, and returns whether it differs from the current one.
pub(crate) fn replace_if_changed<T: PartialEq>(current: &mut T, value: T) -> bool {
    if *current == value {
        return false;
    }
    *current = value;
    true
}
