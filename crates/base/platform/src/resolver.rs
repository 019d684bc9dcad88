//! Resolves host names apart from connecting, and remembers the last good addresses.
//!
//! If the first name server is down, each lookup takes 5 s, which is longer than anybody waits for
//! a connection. So a lookup goes on after its caller has given up, and serves the next attempt.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::threads;

/// How long a caller waits for a lookup if there are earlier addresses. A working name server
/// answers within this time, so a name that has moved is followed at once.
const FRESH_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of names that are remembered or being looked up.
const NAMES_MAX: usize = 512;

/// The resolver of all real connections in this process.
pub(crate) static SYSTEM: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(Box::new(|address| Ok(address.to_socket_addrs()?.collect()))));

/// Looks up host:port, and blocks meanwhile.
type LookupFn = Box<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;
/// A running lookup, for which several callers may wait.
type Lookup = Shared<oneshot::Receiver<Result<Vec<SocketAddr>, Arc<io::Error>>>>;

/// Runs at most one lookup for each name at a time.
pub(crate) struct Resolver {
    look_up: LookupFn,
    names: Mutex<BTreeMap<String, Name>>,
}

#[derive(Default)]
struct Name {
    /// The result of the last successful lookup; empty if there has been none.
    last_good: Vec<SocketAddr>,
    lookup: Option<Lookup>,
}

impl Resolver {
    fn new(look_up: LookupFn) -> Arc<Resolver> {
        Arc::new(Resolver {
            look_up,
            names: Mutex::default(),
        })
    }

    /// Returns the addresses of host:port. If the lookup is slow or fails, returns those of the
    /// last successful lookup.
    ///
    /// # Errors
    /// That of the lookup, if the name has never been resolved.
    pub(crate) async fn resolve(self: &Arc<Self>, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(numeric) = address.parse() {
            return Ok(vec![numeric]);
        }

        let last_good = self.last_good(address);
        let looking_up = async {
            let lookup = self.join_lookup(address)?;
            let outcome = lookup.await.map_err(io::Error::other)?;
            outcome.map_err(|error| io::Error::new(error.kind(), error))
        };
        if last_good.is_empty() {
            return looking_up.await;
        }

        match timeout(FRESH_LOOKUP_TIMEOUT, looking_up).await {
            Ok(Ok(fresh)) => return Ok(fresh),
            Ok(Err(error)) => tracing::debug!(address, %error, "uses the name's last addresses"),
            Err(_elapsed) => tracing::debug!(address, "uses the last addresses of a slow name"),
        }
        Ok(last_good)
    }

    fn last_good(&self, address: &str) -> Vec<SocketAddr> {
        match self.names.lock().get(address) {
            Some(name) => name.last_good.clone(),
            None => Vec::new(),
        }
    }

    /// Returns the name's running lookup, after starting one if necessary.
    fn join_lookup(self: &Arc<Self>, address: &str) -> io::Result<Lookup> {
        let mut names = self.names.lock();
        if !names.contains_key(address) && names.len() >= NAMES_MAX {
            evict_one(&mut names)?;
        }
        let name = names.entry(address.to_owned()).or_default();
        if let Some(lookup) = &name.lookup {
            return Ok(lookup.clone());
        }

        // A thread of the runtime's pool would delay the end of the process.
        let (sender, receiver) = oneshot::channel();
        let resolver = self.clone();
        let address = address.to_owned();
        threads::spawn("resolver", move || {
            let outcome = (resolver.look_up)(&address).map_err(Arc::new);
            resolver.end_lookup(&address, outcome.as_deref().ok());
            // The callers may have given up.
            let _ = sender.send(outcome);
        })?;

        let lookup = receiver.shared();
        name.lookup = Some(lookup.clone());
        Ok(lookup)
    }

    fn end_lookup(&self, address: &str, found: Option<&[SocketAddr]>) {
        let mut names = self.names.lock();
        let name = names
            .get_mut(address)
            .expect("invariant: a name is not evicted during its lookup");
        name.lookup = None;

        if let Some(found) = found {
            name.last_good = found.to_vec();
        }
        // Names that lead nowhere must not displace the others.
        if name.last_good.is_empty() {
            names.remove(address);
        }
    }
}

/// Forgets a name that is not being looked up.
fn evict_one(names: &mut BTreeMap<String, Name>) -> io::Result<()> {
    let idle = names.iter().find(|(_, name)| name.lookup.is_none());
    let Some(address) = idle.map(|(address, _)| address.clone()) else {
        let problem = format!(
            "{NAMES_MAX} DNS lookups are already in progress, which is the limit; check that the \
             DNS server responds, and retry"
        );
        return Err(io::Error::other(problem));
    };
    names.remove(&address);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const NAME: &str = "node-1.example:7100";

    /// A name server that answers each lookup only when the test has sent an answer.
    struct NameServer {
        resolver: Arc<Resolver>,
        answers: mpsc::Sender<io::Result<Vec<SocketAddr>>>,
    }

    impl NameServer {
        fn new() -> NameServer {
            let (answers, receiver) = mpsc::channel();
            let receiver = Mutex::new(receiver);
            let look_up = move |_: &str| receiver.lock().recv().map_err(io::Error::other)?;
            NameServer {
                resolver: Resolver::new(Box::new(look_up)),
                answers,
            }
        }

        /// Lets a lookup end, for which nobody waits in `resolve`.
        async fn answer(&self, answer: io::Result<Vec<SocketAddr>>) {
            let lookup = self.resolver.join_lookup(NAME).unwrap();
            self.answers.send(answer).unwrap();
            drop(lookup.await.unwrap());
        }
    }

    fn host(number: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, number], 7100))]
    }

    #[tokio::test]
    async fn a_lookup_that_outlasts_its_caller_serves_the_next_one() {
        let server = NameServer::new();
        assert!(server.resolver.resolve(NAME).now_or_never().is_none());
        server.answer(Ok(host(1))).await;

        // The name server is silent from here on.
        assert_eq!(server.resolver.resolve(NAME).await.unwrap(), host(1));
    }

    #[tokio::test]
    async fn a_name_keeps_its_address_until_a_lookup_finds_another() {
        let server = NameServer::new();
        server.answer(Ok(host(1))).await;
        server.answer(Err(io::ErrorKind::NotFound.into())).await;
        assert_eq!(server.resolver.resolve(NAME).await.unwrap(), host(1));

        server.answer(Ok(host(2))).await;
        assert_eq!(server.resolver.resolve(NAME).await.unwrap(), host(2));
    }

    #[tokio::test]
    async fn a_name_that_was_never_found_reports_the_error_and_takes_no_room() {
        let server = NameServer::new();
        let refusal = Err(io::ErrorKind::NotFound.into());
        server.answers.send(refusal).unwrap();

        let error = server.resolver.resolve(NAME).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(server.resolver.names.lock().is_empty());
    }

    #[tokio::test]
    async fn the_number_of_names_is_bounded() {
        let resolver = Resolver::new(Box::new(|_| Ok(host(1))));
        for number in 0..=NAMES_MAX {
            let name = format!("node-{number}.example:7100");
            assert_eq!(resolver.resolve(&name).await.unwrap(), host(1));
        }
        assert_eq!(resolver.names.lock().len(), NAMES_MAX);
    }
}
