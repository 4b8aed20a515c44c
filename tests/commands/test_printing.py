"""Lines and tables print a member's text as it is."""

import pytest

from p2pfl.commands.common import say, show


@pytest.mark.parametrize("printer", [say, show])
def test_no_part_of_an_ipv6_address_becomes_an_emoji(printer, capsys):
    printer("/ip6/2001:db8:100:ab:cd::1/tcp/4001")
    assert capsys.readouterr().out == "/ip6/2001:db8:100:ab:cd::1/tcp/4001\n"
