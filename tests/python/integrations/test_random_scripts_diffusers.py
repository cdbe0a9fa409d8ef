"""The random scripts of ema/test_random_scripts.py for the class whose original is installed with the frameworks."""

import pytest
import test_every_call
import test_random_scripts

daemon = test_random_scripts.daemon


def test_a_random_script_sees_what_it_would_with_diffusers(client):
    test_random_scripts.test_a_random_script_sees_what_it_would_with_the_original(client, "EMAModel")


@pytest.mark.parametrize("arguments", test_every_call.ARGUMENTS["EMAModel"])
def test_each_call_has_the_effect_that_it_has_with_diffusers(client, arguments):
    test_every_call.test_each_call_has_the_effect_that_it_has_in_the_original(client, "EMAModel", arguments)
