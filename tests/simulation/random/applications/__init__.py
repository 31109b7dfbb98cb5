"""Simulated programs that use the real client library, each in its own process.

- `Transactor` sends random transactions.
- `Watcher` watches keys with random options.
- `Registrant` registers keys under a lease.
- `Contender` acquires a lock and writes to the resource that the lock protects.
- `Meddler` tampers with the keys of that lock.
"""

from tests.simulation.random.applications.contender import Contender
from tests.simulation.random.applications.meddler import Meddler
from tests.simulation.random.applications.registrant import Registrant
from tests.simulation.random.applications.transactor import Transactor
from tests.simulation.random.applications.watcher import Watcher

APPLICATION_TYPES = {
    kind.__name__.lower(): kind for kind in (Transactor, Watcher, Registrant, Contender, Meddler)
}
