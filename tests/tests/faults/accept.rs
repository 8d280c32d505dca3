//! Crash tests of HTTP routes that store a request, respond with 202, and run the handler later.

// Fixtures. `process` starts this test program again as a `server`, and `halt_points` stops one request at a chosen
// step, so that the test can kill the server there.
mod client;
mod halt_points;
mod process;
mod server;

mod interrupted;
mod kills;
mod two_servers;
