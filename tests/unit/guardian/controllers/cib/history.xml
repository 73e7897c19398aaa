<pacemaker-result api-version="2.25" request="stonith_admin --history=n2 --verbose --output-as=xml">
  <list name="fencing history" count="6">
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="success" delegate="n1" completed="2026-12-17 09:55:31Z"/>
    <fence_event action="off" target="n2" client="stonith_admin.2845" origin="n1" status="success" delegate="a human" completed="2026-12-17 09:54:34Z"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="failed" completed="2026-12-17 09:54:12Z"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="failed" completed="2026-12-17 09:54:10Z"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="success" delegate="n1" completed="2026-12-17 09:53:37Z"/>
    <fence_event action="reboot" target="n2" client="pacemaker-controld.43" origin="n1" status="success" delegate="n1" completed="2026-12-17 09:49:31Z"/>
  </list>
  <status code="0" message="OK"/>
</pacemaker-result>
