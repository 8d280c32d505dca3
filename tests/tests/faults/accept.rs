//! Crash tests of HTTP routes that store a request, respond with 202, and run the handler later.

// Fixtures:
// - `client` sends the requests.
// - `halt_points` halts one request at a chosen step, so that the test can kill the server there.
// - `process` starts this test program again as a child process.
// - `server` is the code that runs in that child process.
mod client;
mod halt_points;
mod process;
mod server;

mod interrupted;
mod kills;
mod two_servers;
