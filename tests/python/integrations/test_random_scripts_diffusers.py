"""The random scripts of ema/test_random_scripts.py for the class whose original is installed with the frameworks."""

import test_random_scripts

daemon = test_random_scripts.daemon


def test_a_random_script_sees_what_it_would_with_diffusers(client):
    test_random_scripts.test_a_random_script_sees_what_it_would_with_the_original(client, "EMAModel")
