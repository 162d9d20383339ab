"""The token of a login that a member applies late."""

import time
from dataclasses import replace

import pytest

from rusd.auth.simple_tokens import DEFAULT_TOKEN_TTL_S, SimpleTokens
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.pb.rpc_pb2 import AuthenticateRequest
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import running
from tests.support.users import accepts_token
from tests.unit.api.test_auth import CREATE_ROOT, ENABLE
from tests.unit.server.test_side_paths import serving

LOGIN = AuthenticateRequest(name="root", password="root")


async def test_member_that_was_cut_off_accepts_only_the_unexpired_logins(tmp_path):
    ahead_s = 0
    environment = replace(REAL_ENVIRONMENT, time=lambda: time.time() + ahead_s)
    async with (
        inprocess_cluster(tmp_path, environment=environment) as cluster,
        serving(cluster[2]) as ports,
    ):
        tokens = ports.listeners._tokens
        cluster[2].applier.auth_applier.activate_tokens(tokens)
        leader = cluster[1]
        leader.applier.auth_applier.activate_tokens(
            SimpleTokens(leader.storage.auth_store, lambda: 0, leader.clock)
        )
        cluster.isolate(2)
        for request in *CREATE_ROOT, ENABLE:
            await leader.request(request)
        expired = await leader.request(LOGIN)
        ahead_s = DEFAULT_TOKEN_TTL_S + 1
        recent = await leader.request(LOGIN)
        cluster.heal()
        await cluster.wait_until_synced()
        assert not accepts_token(tokens, expired.token)
        assert accepts_token(tokens, recent.token)


@pytest.mark.parametrize(("level", "has_time"), [(3, False), (4, True)])
async def test_login_has_its_time_only_once_all_members_can_read_it(tmp_path, level, has_time):
    environment = replace(REAL_ENVIRONMENT, max_feature_level=level)
    async with running(tmp_path, environment=environment) as member:
        logins = []
        tokens = SimpleTokens(member.storage.auth_store, lambda: 0, member.clock)
        tokens.add = lambda login, _: logins.append(login)
        member.applier.auth_applier.activate_tokens(tokens)
        for request in *CREATE_ROOT, ENABLE, LOGIN:
            await member.request(request)
        assert [bool(each.time) for each in logins] == [has_time]
