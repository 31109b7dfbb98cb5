//! Keeps the program's signals from disturbing the client.

/// Repeats a libzmq call that a signal has interrupted, which can happen even if it does not wait.
pub(crate) fn uninterrupted<T>(mut call: impl FnMut() -> zmq::Result<T>) -> zmq::Result<T> {
    loop {
        match call() {
            Err(zmq::Error::EINTR) => {}
            result => return result,
        }
    }
}
