"""The traffic that each participant of a recipe causes does not grow with their number.

`python -m tests.integration.client.test_recipe_costs 30 300 3000` prints it for these numbers.
"""

import asyncio
import re
import sys
from urllib.request import urlopen

import pytest

import rusd.testing
from tests.integration.client.conftest import LONG_TTL


async def wait_for_keys(db, prefix, count):
    """Waits until `count` keys were created, which costs the same for each of them."""
    async with db.watch(prefix, prefix=True, start_revision=db.first_revision) as watch:
        async for event in watch:
            count -= event.item.version == 1
            if not count:
                return


async def take_turns(db, holder, waiters):
    async def take_turn(lock):
        async with lock:
            pass

    async with holder:
        tasks = [asyncio.create_task(take_turn(each)) for each in waiters]
        await wait_for_keys(db, "q/", len(waiters) + 1)
    await asyncio.gather(*tasks)


async def lock(db, session, count):
    locks = [db.lock("q", session=session) for _ in range(count)]
    await take_turns(db, locks[0], locks[1:])


async def readers(db, session, count):
    for _ in range(count):
        await db.read_write_lock("q", session=session).read().acquire()


async def readers_behind_a_writer(db, session, count):
    shared = db.read_write_lock("q", session=session)
    await take_turns(db, shared.write(), [shared.read() for _ in range(count)])


async def semaphore(db, session, count):
    permits = [db.semaphore("q", 2, session=session) for _ in range(count)]
    await permits[0].acquire()
    await take_turns(db, permits[1], permits[2:])


async def semaphore_with_a_permit_for_each(db, session, count):
    for _ in range(count):
        await db.semaphore("q", count, session=session).acquire()


async def observed_election(db, session, count):
    election = db.election("q", session=session)
    async with election.campaign("leader"):
        observers = [election.observe() for _ in range(count)]
        for each in observers:
            await anext(each)
            assert not await election.campaign("candidate").acquire(blocking=False)


async def double_barrier(db, session, count):
    parties = [db.double_barrier("q", count, session=session) for _ in range(count)]
    await asyncio.gather(*(each.acquire() for each in parties))
    leaving = []
    for each in sorted(parties, key=lambda party: -party.token):
        await each.release()
        leaving.append(asyncio.create_task(each.leave()))
    await asyncio.gather(*leaving)


async def queue_with_lost_claims(db, session, count):
    queue = db.queue("q", session=session)
    claims = [queue.claim() for _ in range(count)]
    for each in claims:
        await queue.put("")
        await each.acquire()
    for each in claims:
        await each.release()
        await each.acquire()


RECIPES = (
    lock,
    readers,
    readers_behind_a_writer,
    semaphore,
    semaphore_with_a_permit_for_each,
    observed_election,
    double_barrier,
    queue_with_lost_claims,
)


async def bytes_per_participant(member, recipe, count):
    def sent():
        with urlopen(f"{member.client_url}/metrics") as response:
            metrics = response.read().decode()
        return float(re.search(r"\netcd_network_client_grpc_sent_bytes_total (\S+)", metrics)[1])

    # A busy machine must not make the client repeat its calls on another connection.
    names = "timeout", "dial_timeout", "keepalive_time", "keepalive_timeout"
    patient = dict.fromkeys(names, LONG_TTL)
    async with member.async_client(**patient) as db, db.session(LONG_TTL) as session:
        db.first_revision = (await db.delete("q", prefix=True)).revision + 1
        before = sent()
        await recipe(db, session, count)
        return (sent() - before) / count


@pytest.mark.soak_except("readers_behind_a_writer")
@pytest.mark.medium
@pytest.mark.parametrize("recipe", RECIPES)
def test_traffic_of_a_participant_does_not_grow_with_their_number(
    rusd_shared_server, loop, recipe, monkeypatch
):
    monkeypatch.setattr("rusd.client.waiting._REREAD_INTERVAL_S", LONG_TTL)
    few, many = (
        loop.call(lambda count=count: bytes_per_participant(rusd_shared_server, recipe, count))
        for count in (20, 100)
    )
    assert many < 2 * few


async def main(counts):
    with rusd.testing.server() as member:
        for recipe in RECIPES:
            costs = [round(await bytes_per_participant(member, recipe, each)) for each in counts]
            print(recipe.__name__, *costs, flush=True)


if __name__ == "__main__":
    asyncio.run(main([int(each) for each in sys.argv[1:]]))
