"""Programs that use the real client library in the random simulation, each in its own process.

application     what they have in common, and what happens to their processes
transactor      sends random transactions
watcher         watches with random options
registrant      keeps keys under a lease
contender       takes a lock, and writes to a resource while it holds it
meddler         writes to the keys of that lock
"""

from tests.simulation.random.applications.contender import Contender
from tests.simulation.random.applications.meddler import Meddler
from tests.simulation.random.applications.registrant import Registrant
from tests.simulation.random.applications.transactor import Transactor
from tests.simulation.random.applications.watcher import Watcher

KINDS = {
    kind.__name__.lower(): kind for kind in (Transactor, Watcher, Registrant, Contender, Meddler)
}
