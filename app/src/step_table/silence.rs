//! Keeps the connections that a failover has silenced from occupying a step's pool. It is a macro, because each sqlx
//! version has its own types.
//!
//! Invariant: A silent connection leaves the pool, even if it goes silent after its step has finished.
//! Tested by `silent_connection_leaves_the_pool`.
//!
//! Invariant: A commit that hangs in the server keeps its place in the pool.
//! Tested by `hanging_commit_is_not_replaced_by_another_session`.

macro_rules! implement {
    ($sqlx:ident) => {
        /// The pool of a database server.
        #[derive(Debug)]
        struct Server<DB: Driver> {
            pool: Pool<DB>,
            dialect: Dialect,
            /// How long a connection may take to respond.
            limit: std::time::Duration,
        }

        impl<DB: Driver> Server<DB> {
            fn new(pool: &Pool<DB>, dialect: Dialect, row: &StepRow) -> Option<Self> {
                let limit = row.lock_timeout.max(std::time::Duration::from_secs(1));
                (dialect != Dialect::Sqlite).then(|| Self { pool: pool.clone(), dialect, limit })
            }

            /// sqlx pings an idle connection without a timeout of its own, so each silent one would fail a step.
            async fn acquire(&self) -> Result<PoolConnection<DB>, Error> {
                let mut acquire = Box::pin(self.pool.acquire());
                if let Ok(acquired) = tokio::time::timeout(self.limit, &mut acquire).await {
                    return acquired;
                }
                let has_closed_any = self.close_idle_connections();
                let may_connect = self.pool.size() < self.pool.options().get_max_connections();
                // Starting again drops the connection whose ping hangs. If the pool is only busy, it has no idle
                // connections and can't open any, and the step keeps its position in the pool's queue.
                if has_closed_any || may_connect {
                    acquire = Box::pin(self.pool.acquire());
                }
                acquire.await
            }

            /// Closes the idle connections without pinging them, and returns whether there were any.
            fn close_idle_connections(&self) -> bool {
                let idle = std::iter::from_fn(|| self.pool.try_acquire()).take(self.pool.num_idle());
                // Detaching frees a connection's slot in the pool, and dropping it closes its socket.
                let detached: Vec<_> = idle.map(PoolConnection::detach).collect();
                !detached.is_empty()
            }

            /// Does what a drop does, but closes the connection if sqlx's ping gets no response.
            fn return_to_pool(self, mut connection: PoolConnection<DB>) {
                tokio::spawn(tokio::time::timeout(self.limit, connection.return_to_pool()));
            }

            /// Closes `connection` once its commit has ended, or is not running in the server.
            fn close_after_commit(self, connection: PoolConnection<DB>) {
                let mut connection = scopeguard::guard(connection, |connection| drop(connection.detach()));
                if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                    runtime.spawn(async move {
                        let ping = Box::pin(connection.ping());
                        let ask = || self.has_hanging_commit();
                        einmal_postgres::__private::responds(ping, self.limit, ask).await;
                    });
                }
            }

            /// Opens a connection of its own, because hanging commits may hold all of the pool's.
            fn has_hanging_commit(&self) -> BoxFuture<'_, bool> {
                Box::pin(async move {
                    let options = self.pool.connect_options();
                    let Ok(mut connection) = $sqlx::ConnectOptions::connect(&*options).await else {
                        // A server that has no connection left must not lose more of them.
                        return std::future::pending().await;
                    };
                    let found = DB::run(&mut connection, &self.dialect.find_hanging_commit(self.limit)).await;
                    // MySQL counts and logs a connection that is only dropped.
                    drop(connection.close().await);
                    found.is_ok_and(|rows| !rows.is_empty())
                })
            }
        }
    };
}

pub(super) use implement;
