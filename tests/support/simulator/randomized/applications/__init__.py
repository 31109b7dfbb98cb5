"""Simulated programs that use the real client library, each in its own process.

- `Transactor` sends random transactions.
- `Watcher` watches keys with random options.
- `Registrant` registers keys under a lease.
- `Contender` acquires a lock and writes to the resource that the lock protects.
- `Meddler` tampers with the keys of that lock.
"""

from tests.support.simulator.randomized.applications.contender import Contender
from tests.support.simulator.randomized.applications.meddler import Meddler
from tests.support.simulator.randomized.applications.registrant import Registrant
from tests.support.simulator.randomized.applications.transactor import Transactor
from tests.support.simulator.randomized.applications.watcher import Watcher

APPLICATION_TYPES = {
    kind.__name__.lower(): kind for kind in (Transactor, Watcher, Registrant, Contender, Meddler)
}
